// One member's requests, their cost and its watchers, by key prefix and by client.

import { badge, Card, emptyState, facts, meter, pageHeader, whenLoaded } from "../components/layout.js";
import { otherMemberLinks } from "../components/member-links.js";
import { table } from "../components/table.js";
import { showBytes, showText } from "../components/text.js";
import { fromBase64 } from "../lib/bytes.js";
import { memberName, useCluster } from "../lib/cluster.js";
import { count, decimal, duration, size } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useCall } from "../lib/query.js";
import { link } from "../lib/router.js";

/** @param {Load} load */
const traffic = (load) => Number(load.received_bytes ?? 0) + Number(load.sent_bytes ?? 0);

/** @param {Load} load */
function prefixName(load) {
  const prefix = fromBase64(load.prefix);
  return prefix === "\0" ? "All keys" : html`<a class="mono" href=${link("keys", { prefix })}>${showBytes(prefix)}</a>`;
}

/** @param {Load} load */
const clientName = ({ address = "Unknown address", user, protocol }) =>
  html`<span class="mono">${address}</span> ${protocol} ${user && badge("neutral", showText(user))}`;

export function LoadPage() {
  const { overview } = useCluster();
  const query = useCall("Activity", {}, { poll: true });
  const member = showText(memberName(overview, overview.header.member_id));
  return html`
    ${pageHeader("Load", html`The clients of member ${member}. Requests are counted only while this page is open.${otherMemberLinks(overview)}`)}
    ${whenLoaded(query, loadView)}`;
}

/** @param {Responses["Activity"]} activity */
function loadView({ seconds = 0, prefixes, clients, total }) {
  const rate = (/** @type {Int64 | undefined} */ amount) => decimal(Number(amount ?? 0) / Math.max(1, seconds));
  const share = (/** @type {Load} */ load) => (load.work_seconds ?? 0) / (total.work_seconds || 1);
  /** @type {(rows: Load[] | undefined, title: string, name: (load: Load) => Content, none: Content) => Content} */
  const loadTable = (rows, title, name, none) => {
    if (!rows) return none;
    return table(rows, (load) => JSON.stringify([load.prefix, load.address, load.user, load.protocol]), [
      { title, cell: name },
      {
        title: "Share of work",
        kind: "wide",
        cell: (load) => html`${Math.round(share(load) * 100)}%${meter(["accent", share(load)])}`,
      },
      { title: "Reads/s", kind: "number", cell: (load) => rate(load.reads) },
      { title: "Writes/s", kind: "number", cell: (load) => rate(load.writes) },
      { title: "Traffic/s", kind: "number", cell: (load) => size(traffic(load) / Math.max(1, seconds)) },
      {
        title: "Watchers",
        kind: "number",
        cell: (load) =>
          html`${load.lagging_watchers && badge("warning", `${count(load.lagging_watchers)} lagging`)} ${count(load.watchers)}`,
      },
    ]);
  };
  const noKeys = emptyState("load", "No requests for keys", "Leases and logins are counted only by client.");
  const noClients = emptyState("load", "No requests yet", "Reads, writes and watchers appear here within seconds.");
  return html`
    ${facts({ "Work/s": `${decimal((1000 * (total.work_seconds ?? 0)) / Math.max(1, seconds))} ms`, "Reads/s": rate(total.reads), "Writes/s": rate(total.writes), Watchers: count(total.watchers), "Lagging watchers": count(total.lagging_watchers), "Averaged over": duration(seconds * 1000) })}
    <${Card} title="By prefix"><div class="even">${loadTable(prefixes, "Prefix", prefixName, noKeys)}</div><//>
    <${Card} title="By client"><div class="even">${loadTable(clients, "Client", clientName, noClients)}</div><//>`;
}
