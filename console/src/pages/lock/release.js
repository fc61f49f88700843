// Releases a lock by force. Each release is one transaction, which fails if the holder's key has changed.

import { Dialog, Form } from "../../components/form.js";
import { notice } from "../../components/layout.js";
import { keyLink, showBytes } from "../../components/text.js";
import { Code, call, hasCode } from "../../lib/api.js";
import { fromBase64, toBase64 } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { clientProcess, consulSession, entryValue } from "./cells.js";

/** These are defined in `crates/registry/src/consul_records.rs`. */
const CONSUL_VALUES = "/consul/kv/";
const CONSUL_HOLDERS = "/consul/~state/holders/";

/**
 * @typedef {object} Release
 * @property {Content} holder
 * @property {Content} effect
 * @property {Base64[]} keys The keys that the user must be allowed to write.
 * @property {{compare: object[], success: object[]}} txn Only its first operation is essential.
 */

/** @type {(key: Base64, mod_revision?: Int64) => object} */
const unchanged = (key, mod_revision) => ({ key, target: "MOD", result: "EQUAL", mod_revision });

/** @type {(entry: QueueEntry) => Release} */
export const queueRelease = ({ key, client }) => ({
  holder: html`
    ${client ? clientProcess(client) : html`<div>The holder's host and process are unknown. Only connected Conclave clients report them.</div>`}
    ${entryValue(key)}`,
  effect: html`This deletes the key ${keyLink(fromBase64(key.key))}. The holder keeps its lease and its other keys.`,
  keys: [key.key],
  txn: { compare: [unchanged(key.key, key.mod_revision)], success: [{ request_delete_range: { key: key.key } }] },
});

/** @type {(lock: ConsulLock) => Release} */
export function consulRelease(lock) {
  const name = fromBase64(lock.key);
  const [value, holder] = [CONSUL_VALUES, CONSUL_HOLDERS].map((table) => toBase64(table + name));
  // The value's new revision wakes the clients that wait for the lock, and the holder if it watches its key.
  const touch = { request_put: { key: value, ignore_value: true, ignore_lease: true } };
  return {
    holder: html`${consulSession(lock)}<div class="muted small">Consul's clients do not report their process.</div>`,
    effect: html`This unlocks <span class="mono">${showBytes(name)}</span> without a lock delay. Its value, the session and its other locks stay.`,
    keys: [value, holder],
    txn: {
      compare: [unchanged(value, lock.modify_index)],
      success: [{ request_delete_range: { key: holder } }, touch],
    },
  };
}

/** @param {{release: Release, onReleased: () => void, onClose: () => void}} props */
export function ReleaseDialog({ release, onReleased, onClose }) {
  const submit = async () => {
    const { succeeded } = await call("Txn", release.txn).catch((error) => {
      if (!hasCode(error, Code.resourceExhausted)) throw error;
      // A full store accepts only deletions.
      return call("Txn", { ...release.txn, success: release.txn.success.slice(0, 1) });
    });
    if (!succeeded) throw new Error("This holder's key has changed or is gone, so this attempt released nothing.");
    onReleased();
  };
  return html`
    <${Dialog} title="Release lock" onClose=${onClose}>
      <${Form} action="Release lock" danger onSubmit=${submit} onCancel=${onClose}>
        <div><strong>Holder</strong>${release.holder}</div>
        <p>${release.effect}</p>
        ${notice("warning", "The holder may still be working while the next client gets the lock. Stop it first if you can.")}
      <//>
    <//>`;
}
