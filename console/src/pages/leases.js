// Leases and their keys.

import { FormButton, withFields } from "../components/form.js";
import { icon } from "../components/icon.js";
import { breadcrumbs, Card, command, emptyState, facts, meter, pageHeader, whenLoaded } from "../components/layout.js";
import { pager, table } from "../components/table.js";
import { keyLink, leaseLink, showBytes } from "../components/text.js";
import { call } from "../lib/api.js";
import { fromBase64, toText } from "../lib/bytes.js";
import { count, duration, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { usePermissions } from "../lib/permissions.js";
import { useCall, useQuery } from "../lib/query.js";
import { link, navigate } from "../lib/router.js";
import { searchText } from "./keys/search.js";
import { LeaseSearch, parseLeaseId } from "./lease-search.js";

/** The dialog names few keys, so that its buttons stay in view. */
const KEYS_IN_DIALOG = 5;

/** @param {LeaseEntry} lease */
const keyCount = (lease) => (lease.truncated ? "more than " : "") + plural(lease.key_count, "key");

/**
 * The IDs of conclavectl's run markers start with 7fff.
 * @param {Int64} id
 */
const noKeys = (id) =>
  BigInt(id) >> 48n === 0x7fffn ? "No keys: marks a program that conclavectl runs under a lock" : "No keys";

/** @param {LeaseEntry} lease */
const attachedKeys = ({ id, keys = [], key_count = "0", truncated }) => html`
  <ul class="lines">
    ${keys.map((key) => html`<li>${keyLink(fromBase64(key))}</li>`)}
    ${keys.length === 0 && html`<li class="muted">${noKeys(id)}</li>`}
    ${Number(key_count) > keys.length && html`<li class="muted">and ${truncated && "over "}${count(Number(key_count) - keys.length)} more</li>`}
  </ul>`;

/** @param {LeaseEntry} lease */
const timeLeft = ({ remaining_ms, granted_ms }) => html`
  ${duration(remaining_ms)} <span class="muted small">of ${duration(granted_ms)}</span>
  ${meter(["accent", Number(remaining_ms ?? 0) / Number(granted_ms)])}`;

/** @param {LeaseEntry[]} leases */
const leaseTable = (leases) =>
  table(leases, (lease) => lease.id, [
    { title: "Lease", cell: (lease) => leaseLink(lease.id) },
    { title: "Keys", kind: "wide", cell: attachedKeys },
    { title: "Expires in", kind: "wide", cell: timeLeft },
  ]);

/** @param {{params: Params}} props */
export function LeasesPage({ params }) {
  const { search = "" } = params;
  const find = withFields((fields) => navigate("leases", { search: searchText(fields.search) }));
  return html`
    ${pageHeader("Leases", "A lease's keys are deleted when its client stops renewing it.")}
    <${Card}>
      <form class="toolbar" key=${search} onSubmit=${find}>
        <div class="search">
          ${icon("search")}
          <input name="search" defaultValue=${toText(search)} aria-label="Key or lease ID" placeholder="Key or lease ID" autocapitalize="off" />
        </div>
        <button>Find</button>
      </form>
      <${search ? LeaseSearch : LeaseList} params=${params} />
    <//>`;
}

/** @param {{params: Params}} props */
function LeaseList({ params }) {
  const query = useCall("ListLeases", { from: params.from }, { poll: true });
  const none = emptyState(
    "leases",
    query.data?.next ? "No leases on this page" : "No leases here",
    "A lease appears here if you may read its keys. To create one:",
    command("conclavectl lease grant 60"),
  );
  return whenLoaded(query, ({ leases, next }) => [leases ? leaseTable(leases) : none, pager("leases", params, next)]);
}

/** @param {string} hex */
async function loadLease(hex) {
  const id = parseLeaseId(hex);
  if (!id) throw new Error("A lease ID has up to 16 hexadecimal digits.");
  return call("ListLeases", { id });
}

/** @param {{params: Params}} props */
export function LeasePage({ params: { id = "" } }) {
  const query = useQuery(id, () => loadLease(id), { poll: true });
  const lease = query.data?.leases?.[0];
  const revoke = () => call("LeaseRevoke", { ID: lease?.id }).then(() => navigate("leases"));
  const { mayWrite } = usePermissions();
  const action =
    lease &&
    (lease.keys ?? []).every((key) => mayWrite({ key })) &&
    html`
    <${FormButton} action="Revoke lease" danger onSubmit=${revoke}>
      <p>This deletes <strong>${keyCount(lease)}</strong>, and releases the locks that the lease holds. Its client may still be working.</p>
      ${attachedKeys({ ...lease, keys: lease.keys?.slice(0, KEYS_IN_DIALOG) })}
    <//>`;
  const content = () => {
    if (!lease)
      return emptyState("leases", "Lease not found", "It has expired or was revoked, or you may not read its keys.");
    return html`
      ${facts({ "Expires in": duration(lease.remaining_ms), "Time to live": duration(lease.granted_ms), Attached: keyCount(lease) })}
      <${Card} title="Keys"><div class="padded">${attachedKeys(lease)}</div><//>`;
  };
  return html`
    ${pageHeader(html`Lease ${showBytes(id)}`, breadcrumbs([{ label: "All leases", href: link("leases") }]), action)}
    ${whenLoaded(query, content)}`;
}
