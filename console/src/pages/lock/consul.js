// The table of keys that Consul sessions hold.

import { Card } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { leaseLink } from "../../components/text.js";
import { fromBase64 } from "../../lib/bytes.js";
import { duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { link } from "../../lib/router.js";
import { consulSession, lockLink } from "./cells.js";

/**
 * @param {Responses["ListLocks"]} response
 * @param {string} page
 * @param {Params} params
 * @param {import("../../components/table.js").Column<ConsulLock>[]} moreColumns
 */
export function consulCard({ consul_locks: locks, consul_next: next }, page, params, moreColumns = []) {
  if (!locks && !next && !params.consul) return null;
  const rows = table(locks ?? [], (lock) => lock.key, [
    { title: "Key", cell: ({ key }) => lockLink(fromBase64(key)) },
    { title: "Session", kind: "wide", cell: consulSession },
    { title: "Lease", kind: "wide", cell: ({ lease }) => lease && leaseLink(lease) },
    { title: "Lock index", kind: "number", cell: (lock) => lock.lock_index ?? "0" },
    { title: "Expires in", kind: "number", cell: (lock) => (lock.lease ? duration(lock.remaining_ms) : "No TTL") },
    ...moreColumns,
  ]);
  return html`
    <${Card} title="Consul locks">
      ${rows}
      <footer>
        <span class="muted">Consul's clients keep no queue. Each contender for a semaphore holds a key of its own.</span>
        <div class="actions">
          ${params.consul && html`<a class="button" href=${link(page, { ...params, consul: undefined })}>First page</a>`}
          ${next && html`<a class="button" href=${link(page, { ...params, consul: fromBase64(next) })}>Next page</a>`}
        </div>
      </footer>
    <//>`;
}
