// The service registry: services, their instances, and the instances' checks.

import { FormButton, field } from "../components/form.js";
import { icon } from "../components/icon.js";
import { badge, breadcrumbs, Card, command, emptyState, meter, pageHeader, whenLoaded } from "../components/layout.js";
import { pager, table } from "../components/table.js";
import { showBytes, showText } from "../components/text.js";
import { call } from "../lib/api.js";
import { fromText, toText } from "../lib/bytes.js";
import { capitalize, count, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useCall } from "../lib/query.js";
import { link } from "../lib/router.js";

const PAGE_ROWS = 50;
/** @type {Record<Health, Tone>} */
const TONES = { PASSING: "good", WARNING: "warning", CRITICAL: "bad", MAINTENANCE: "neutral" };

/** @param {Params} params */
const pageRequest = ({ from = "" }) => ({ limit: PAGE_ROWS, page_token: toText(from), serializable: true });

/** @param {{params: Params}} props */
export function ServicesPage({ params }) {
  const query = useCall("ListServices", pageRequest(params), { poll: true });
  const none = emptyState(
    "services",
    "No services",
    "A service appears here once it has an instance:",
    command("conclavectl service register web 10.0.0.5:8080"),
  );
  return html`
    ${pageHeader("Services", "Passing and warning instances receive traffic.")}
    <${Card}>
      ${whenLoaded(query, ({ services, next_page_token = "" }) => [services ? serviceTable(services) : none, pager("services", params, fromText(next_page_token))])}
    <//>`;
}

/** @param {ServiceSummary[]} services */
function serviceTable(services) {
  const rows = services.map(({ name, passing = 0, warning = 0, critical = 0, maintenance = 0 }) => {
    /** @type {[Health, number][]} */
    const counts = [
      ["PASSING", passing],
      ["WARNING", warning],
      ["CRITICAL", critical],
      ["MAINTENANCE", maintenance],
    ];
    const total = passing + warning + critical + maintenance;
    /** @type {[Tone, number][]} */
    const shares = counts.map(([health, amount]) => [TONES[health], amount / total]);
    const badges = counts.map(
      ([health, amount]) => amount > 0 && badge(TONES[health], `${count(amount)} ${health.toLowerCase()}`),
    );
    return { name, href: link("service", { name: fromText(name) }), serving: passing + warning, total, shares, badges };
  });
  return table(rows, (row) => row.name, [
    {
      title: "Service",
      cell: (row) => html`<a class="entry" href=${row.href}>${icon("services")}${showText(row.name)}</a>`,
    },
    { title: "Health", kind: "wide", cell: (row) => html`<div class="badges">${row.badges}</div>` },
    {
      title: "Receiving traffic",
      kind: "wide",
      cell: (row) => html`${count(row.serving)} of ${plural(row.total, "instance")}${meter(...row.shares)}`,
    },
  ]);
}

/** @param {{params: Params}} props */
export function ServicePage({ params }) {
  const { name = "" } = params;
  const query = useCall("ListInstances", { service: toText(name), ...pageRequest(params) }, { poll: true });
  const none = emptyState("services", "No instances", "They were deregistered, or the service never had any.");
  /** @param {ServiceInstance[]} instances */
  const instanceTable = (instances) =>
    table(instances, ({ id, node }) => JSON.stringify([id, node]), [
      { title: "Instance", cell: identity },
      { title: "Health", cell: ({ health }) => badge(TONES[health], capitalize(health.toLowerCase())) },
      { title: "Checks", kind: "wide", cell: checkList },
      { title: "Tags", kind: "wide", cell: tagList },
      {
        title: "Actions",
        kind: "action",
        cell: (instance) => instance.managed && maintenanceButton(instance, query.reload),
      },
    ]);
  return html`
    ${pageHeader(showBytes(name), breadcrumbs([{ label: "All services", href: link("services") }]))}
    <${Card}>
      ${whenLoaded(query, ({ instances, next_page_token = "" }) => [instances ? instanceTable(instances) : none, pager("service", params, fromText(next_page_token))])}
    <//>`;
}

/** @param {ServiceInstance} instance */
function identity({ id, host, port = 0, node, zone }) {
  const address = `${host.includes(":") ? `[${host}]` : host}:${port}`;
  const details = [address !== id && address, node, zone].filter(Boolean).join(" · ");
  return html`<strong>${showText(id)}</strong><div class="muted small">${showText(details)}</div>`;
}

/** @param {ServiceInstance} instance */
const checkList = ({ checks, maintenance_reason }) => html`
  ${!checks && html`<span class="muted">None</span>`}
  ${checks?.map(
    ({ id, name, status, output = "" }) => html`
    <div>${showText(name ?? id)}: ${status.toLowerCase()}</div>
    <div class="muted small">${showText(output)}</div>`,
  )}
  ${maintenance_reason && html`<div class="muted small">Maintenance: ${showText(maintenance_reason)}</div>`}`;

/** @param {ServiceInstance} instance */
function tagList({ tags = [], meta = {} }) {
  const labels = [
    ...tags,
    ...Object.entries(meta)
      .map(([name, value]) => `${name}=${value}`)
      .sort(),
  ];
  return html`<div class="badges">${labels.map((label) => badge("neutral", showText(label)))}</div>`;
}

/** @type {(instance: ServiceInstance, reload: () => void) => Content} */
function maintenanceButton({ service, id, node, health }, reload) {
  const enable = health !== "MAINTENANCE";
  /** @param {import("../components/form.js").Fields} fields */
  const submit = ({ reason }) => call("SetMaintenance", { service, id, node, enable, reason }).then(reload);
  return html`
    <${FormButton} action=${enable ? "Start maintenance" : "End maintenance"} onSubmit=${submit}>
      <p><code>${showText(id)}</code> ${enable ? "will receive no traffic." : "will receive traffic if its checks pass."}</p>
      ${enable && field("Reason (optional)", "reason", { required: false })}
    <//>`;
}
