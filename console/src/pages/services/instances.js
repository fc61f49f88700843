// One service: its instances and their checks.

import { FormButton, field } from "../../components/form.js";
import { badge, breadcrumbs, Card, emptyState, pageHeader, whenLoaded } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { showBytes, showText } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { prefixRange, toText } from "../../lib/bytes.js";
import { capitalize } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { useQuery } from "../../lib/query.js";
import { link } from "../../lib/router.js";
import { DeregisterButton } from "./deregister.js";
import { filterBar, isFiltered, loadMatches, noMatch, TONES } from "./filter.js";

/** A permission on this prefix applies to every service. */
const ALL_SERVICES = "*/";

/** @param {ServiceInstance} instance */
const addressOf = ({ host, port = 0 }) => `${host.includes(":") ? `[${host}]` : host}:${port}`;

/** @param {ServiceInstance} instance */
const labelsOf = ({ tags = [], meta = {} }) => [
  ...tags,
  ...Object.entries(meta)
    .map(([name, value]) => `${name}=${value}`)
    .sort(),
];

/** @type {(instance: ServiceInstance, health?: Health) => InstanceState} */
const stateOf = (instance, health = instance.health) =>
  health === "CRITICAL" && instance.absence === "STARTING" ? "STARTING" : health;

/** @param {Params} params */
const loadInstances = (params) =>
  loadMatches(
    params,
    async (request) => {
      const page = await call("ListInstances", { service: toText(params.name ?? ""), ...request });
      return { rows: page.instances, next: page.next_page_token };
    },
    (instance) => ({
      texts: [instance.id, addressOf(instance), instance.node ?? "", instance.zone ?? "", ...labelsOf(instance)],
      states: [stateOf(instance)],
    }),
  );

/** @param {{params: Params}} props */
export function ServicePage({ params }) {
  const { name = "" } = params;
  const query = useQuery(name, () => loadInstances(params), { poll: true });
  const prefix = `${name.replace(/[%/@]/g, encodeURIComponent)}/`;
  const mayChange = [prefix, ALL_SERVICES].map(prefixRange).some(usePermissions().mayWrite);
  const none = emptyState("services", "No instances", "They were deregistered, or the service never had any.");

  /** @param {ServiceInstance} instance */
  const actions = (instance) => html`
    <div class="actions">
      ${(instance.managed || instance.absence) && maintenanceButton(instance, query.reload)}
      ${!instance.absence && html`<${DeregisterButton} instance=${instance} onDone=${query.reload} />`}
    </div>`;
  /** @type {import("../../components/table.js").Column<ServiceInstance>[]} */
  const columns = [
    { title: "Instance", cell: identity },
    { title: "Health", cell: (instance) => stateBadge(stateOf(instance)) },
    { title: "Checks", kind: "wide", cell: checkList },
    { title: "Tags", kind: "wide", cell: tagList },
  ];
  if (mayChange) columns.push({ title: "Actions", kind: "action", cell: actions });
  /** @param {ServiceInstance[]} instances */
  const instanceTable = (instances) => table(instances, ({ id, node }) => JSON.stringify([id, node]), columns);

  return html`
    ${pageHeader(showBytes(name), breadcrumbs([{ label: "All services", href: link("services") }]))}
    <${Card}>
      ${filterBar("service", params, "Search IDs, addresses and tags")}
      ${whenLoaded(query, ({ rows, next }) => [
        rows.length > 0 ? instanceTable(rows) : isFiltered(params) ? noMatch(next) : none,
        pager("service", params, next),
      ])}
    <//>`;
}

/** @param {ServiceInstance} instance */
function identity(instance) {
  const { id, node, zone } = instance;
  const address = addressOf(instance);
  const details = [address !== id && address, node, zone].filter(Boolean).join(" · ");
  return html`<strong>${showText(id)}</strong><div class="muted small">${showText(details)}</div>`;
}

/** @param {InstanceState} state */
const stateBadge = (state) => badge(TONES[state], capitalize(state.toLowerCase()));

/** @param {ServiceInstance} instance */
function checkList(instance) {
  const { checks, managed, maintenance_reason } = instance;
  // The process that wrote a plain record may run checks of its own.
  const none = managed ? "None" : "None reported";
  return html`
    ${!checks && html`<span class="muted">${none}</span>`}
    ${checks?.map(
      ({ id, name, status, output = "" }) => html`
      <div>${showText(name ?? id)}: ${stateOf(instance, status).toLowerCase()}</div>
      <div class="muted small">${showText(output)}</div>`,
    )}
    ${maintenance_reason && html`<div class="muted small">Maintenance: ${showText(maintenance_reason)}</div>`}`;
}

/** @param {ServiceInstance} instance */
function tagList(instance) {
  const badges = labelsOf(instance).map((label) => badge("neutral", showText(label)));
  return badges.length > 0 && html`<div class="badges">${badges}</div>`;
}

/** @type {(instance: ServiceInstance, reload: () => void) => Content} */
function maintenanceButton({ service, id, node, health }, reload) {
  const enable = health !== "MAINTENANCE";
  /** @param {import("../../components/form.js").Fields} fields */
  const submit = ({ reason }) => call("SetMaintenance", { service, id, node, enable, reason }).then(reload);
  return html`
    <${FormButton} action=${enable ? "Start maintenance" : "End maintenance"} onSubmit=${submit}>
      <p><code>${showText(id)}</code> ${enable ? "will receive no traffic." : "will receive traffic if its checks pass."}</p>
      ${enable && field("Reason (optional)", "reason", { required: false })}
    <//>`;
}
