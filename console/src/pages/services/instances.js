// One service: its instances and their checks.

import { badge, breadcrumbs, Card, emptyState, notice, pageHeader, whenLoaded } from "../../components/layout.js";
import { LongText } from "../../components/long-text.js";
import { pager, table } from "../../components/table.js";
import { showBytes } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromText, prefixRange, toText } from "../../lib/bytes.js";
import { capitalize } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { useQuery } from "../../lib/query.js";
import { link } from "../../lib/router.js";
import { useState } from "../../vendor/hooks.js";
import { useTimeline } from "../timeline/card.js";
import { crashLoopNotices, withdrawal } from "./crashes.js";
import { DeregisterButton } from "./deregister.js";
import { filterBar, isFiltered, loadMatches, noMatch, StaleNotice, TONES } from "./filter.js";
import {
  isNodeInMaintenance,
  MaintenanceButton,
  MaintenanceDialog,
  NODE_MAINTENANCE_CHECK,
  NODES,
} from "./maintenance.js";

/** A permission on this prefix applies to every service. */
const ALL_SERVICES = "*/";
/** A name or an address of this length fits on one line of a phone. */
const MAX_UNBROKEN_LENGTH = 32;

/** @param {string} text */
const longText = (text) => html`<${LongText} bytes=${fromText(text)} />`;

/** @param {string} text */
const unbroken = (text) => html`<span class=${text.length <= MAX_UNBROKEN_LENGTH && "nowrap"}>${longText(text)}</span>`;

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
  const timeline = useTimeline(name, { service: true });
  const prefix = `${name.replace(/[%/@]/g, encodeURIComponent)}/`;
  const { mayWrite } = usePermissions();
  const mayChange = [prefix, ALL_SERVICES].map(prefixRange).some(mayWrite);
  const [inDialog, setInDialog] = useState(/** @type {ServiceInstance | null} */ (null));
  const [hasDeregistered, setHasDeregistered] = useState(false);
  const onDeregistered = () => {
    setHasDeregistered(true);
    query.reload();
  };
  const none = emptyState("services", "No instances", "They have all gone, or the service never had any.");

  /** @param {ServiceInstance} instance */
  const offersMaintenance = (instance) =>
    isNodeInMaintenance(instance) ? mayWrite(prefixRange(`${NODES}/`)) : instance.managed || instance.absence;
  /** @param {ServiceInstance} instance */
  const offersDeregistration = ({ record_format, absence, health }) =>
    !record_format && (!absence || health === "MAINTENANCE");
  /** @param {ServiceInstance} instance */
  const actions = (instance) => html`
    <div class="actions">
      ${offersMaintenance(instance) && html`<${MaintenanceButton} instance=${instance} onOpen=${() => setInDialog(instance)} />`}
      ${offersDeregistration(instance) && html`<${DeregisterButton} instance=${instance} onDone=${onDeregistered} />`}
    </div>`;
  /** @type {import("../../components/table.js").Column<ServiceInstance>[]} */
  const columns = [
    { title: "Instance", cell: identity },
    { title: "Health", kind: "wide", cell: healthCell },
    { title: "Checks", kind: "wide", cell: (instance) => [checkList(instance), withdrawal(instance, timeline.recent)] },
    { title: "Tags", kind: "wide", cell: tagList },
  ];
  if (mayChange) columns.push({ title: "Actions", kind: "action", cell: actions });
  /** @param {ServiceInstance[]} instances */
  const instanceTable = (instances) => table(instances, ({ id, node }) => JSON.stringify([id, node]), columns);

  return html`
    ${pageHeader(showBytes(name), breadcrumbs([{ label: "All services", href: link("services") }]))}
    <${StaleNotice} />
    ${crashLoopNotices(timeline.recent)}
    ${hasDeregistered && notice("good", "The instance was removed. If it is still listed, its running client has registered it again.")}
    <${Card}>
      ${filterBar("service", params, "Search IDs, addresses and tags")}
      ${whenLoaded(query, ({ rows, next }) => [
        rows.length > 0 ? instanceTable(rows) : isFiltered(params) ? noMatch(next) : none,
        pager("service", params, next),
      ])}
    <//>
    ${timeline.card}
    ${inDialog && html`<${MaintenanceDialog} instance=${inDialog} onDone=${query.reload} onClose=${() => setInDialog(null)} />`}`;
}

/** @param {ServiceInstance} instance */
function identity(instance) {
  const { id, node, zone } = instance;
  const address = addressOf(instance);
  const details = [address === id ? "" : address, node ?? "", zone ?? ""].filter(Boolean);
  return html`
    <strong>${unbroken(id)}</strong>
    <div class="muted small">${details.map((text, index) => [index > 0 && " · ", unbroken(text)])}</div>`;
}

/** @param {ServiceInstance} instance */
function healthCell(instance) {
  const { health, weight, warning_weight } = instance;
  const state = stateOf(instance);
  const hasZeroWeight = (health === "PASSING" && weight === 0) || (health === "WARNING" && warning_weight === 0);
  return html`
    ${badge(TONES[state], capitalize(state.toLowerCase()))}
    ${hasZeroWeight && html`<div class="muted small">Weight 0: no traffic</div>`}`;
}

/** @param {ServiceInstance} instance */
function whyNoChecks({ managed, record_format }) {
  if (record_format) return `None: its framework keeps this record, in the format ${record_format}`;
  return managed ? "No checks of its own" : "Unknown: the client that wrote the record may run its own";
}

/** @param {ServiceInstance} instance */
function checkList(instance) {
  const { checks = [], node_checks = [], maintenance_reason } = instance;
  const ofNode = node_checks.find(({ id }) => id === NODE_MAINTENANCE_CHECK);
  const rows = [...checks, ...node_checks]
    .filter((check) => check !== ofNode)
    .map(({ id, name, status, output = "" }) => {
      const label = name ? `${name}${id.startsWith("node:") ? " (node)" : ""}` : id;
      return html`
      <div>${longText(label)}: ${stateOf(instance, status).toLowerCase()}</div>
      <div class="muted small">${longText(output)}</div>`;
    });
  // An instance that has no reason of its own is listed with that of its node.
  const ownReason = maintenance_reason !== ofNode?.output && maintenance_reason;
  return html`
    ${rows.length > 0 ? rows : html`<span class="muted">${whyNoChecks(instance)}</span>`}
    ${ownReason && html`<div class="muted small">Maintenance: ${longText(ownReason)}</div>`}
    ${ofNode && html`<div>Its node is in maintenance</div><div class="muted small">${longText(ofNode.output ?? "")}</div>`}`;
}

/** @param {ServiceInstance} instance */
function tagList(instance) {
  const badges = labelsOf(instance).map((label) => badge("neutral", unbroken(label)));
  return badges.length > 0 && html`<div class="badges">${badges}</div>`;
}
