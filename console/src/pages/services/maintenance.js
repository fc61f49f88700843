// Starts and ends maintenance. The page holds the dialog, which therefore stays open when its row leaves the list.

import { Dialog, Form, field } from "../../components/form.js";
import { showText } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { useCluster } from "../../lib/cluster.js";
import { html } from "../../lib/html.js";

/** The registry treats the record of a node as an instance of this service. */
export const NODES = "_nodes";
/** The registry lists a node's maintenance as a check of each of its instances. */
export const NODE_MAINTENANCE_CHECK = "node:_maintenance";

/** @param {ServiceInstance} instance */
export const isNodeInMaintenance = ({ node_checks = [] }) =>
  node_checks.some(({ id }) => id === NODE_MAINTENANCE_CHECK);

/** @param {ServiceInstance} instance */
function changeOf(instance) {
  const { service, id, node, host, health } = instance;
  if (isNodeInMaintenance(instance)) {
    // An instance without a node is on the node that is named after its host.
    const name = node ?? host;
    const effect = html`
      <p>
        The whole node <code>${showText(name)}</code> is in maintenance. Ending it affects every instance on that node, in
        all services.
      </p>
      <p class="muted">If the node's agent started the maintenance, end it there, or the agent will start it again.</p>`;
    return { action: "End node maintenance", request: { service: NODES, id: name, enable: false }, effect };
  }

  const enable = health !== "MAINTENANCE";
  const outcome = enable
    ? "will receive no traffic."
    : "will receive traffic if its checks pass and its weight is not 0.";
  return {
    action: enable ? "Start maintenance" : "End maintenance",
    request: { service, id, node, enable },
    effect: html`<p><code>${showText(id)}</code> ${outcome}</p>`,
  };
}

/** @param {{instance: ServiceInstance, onOpen: () => void}} props */
export const MaintenanceButton = ({ instance, onOpen }) =>
  !useCluster().info.read_only && html`<button onClick=${onOpen}>${changeOf(instance).action}</button>`;

/** @param {{instance: ServiceInstance, onDone: () => void, onClose: () => void}} props */
export function MaintenanceDialog({ instance, onDone, onClose }) {
  const { action, request, effect } = changeOf(instance);
  /** @param {import("../../components/form.js").Fields} fields */
  const submit = async ({ reason }) => {
    await call("SetMaintenance", { ...request, reason });
    onDone();
    onClose();
  };
  return html`
    <${Dialog} title=${action} onClose=${onClose}>
      <${Form} action=${action} onSubmit=${submit} onCancel=${onClose}>
        ${effect}
        ${request.enable && field("Reason (optional)", "reason", { required: false })}
      <//>
    <//>`;
}
