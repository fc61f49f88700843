// Writes a key by compare-and-swap.

import { call } from "../../lib/api.js";
import { fromBase64, toBase64 } from "../../lib/bytes.js";

/** @type {(kv?: KeyValue) => Stored | undefined} */
export const storedKey = (kv) => kv && { value: fromBase64(kv.value), revision: kv.mod_revision, lease: kv.lease };

/**
 * Writes the value if the key is still `expected`. An existing key keeps its lease, and a new one gets `lease`.
 * @type {(name: Bytes, value: Bytes, expected?: Stored, lease?: Int64) => Promise<{succeeded?: boolean, current?: Stored}>}
 */
export async function compareAndSwap(name, value, expected, lease) {
  const key = toBase64(name);
  const { succeeded, responses } = await call("Txn", {
    compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: expected?.revision ?? "0" }],
    success: [{ request_put: { key, value: toBase64(value), lease, ignore_lease: Boolean(expected) } }],
    failure: [{ request_range: { key } }],
  });
  return { succeeded, current: storedKey(responses?.[0].response_range?.kvs?.[0]) };
}
