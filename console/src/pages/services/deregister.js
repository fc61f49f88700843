// Removes an instance. The registry's API changes only managed ones, so a plain endpoint record is deleted as a key.

import { FormButton } from "../../components/form.js";
import { showText } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64, fromText, toBase64, toText } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";

const CHECKS_PREFIX = "conclave/checks/";
const EXPOSED_PREFIX = "conclave/services/";

/** @param {Bytes} key */
const only = (key) => ({ key: toBase64(key) });

/** @param {ServiceInstance} instance */
const recordKey = ({ service, id }) => fromText(`${service}/${id}`);

/**
 * Like the registry, this ignores an invalid entry.
 * @type {(entry?: KeyValue) => string | undefined}
 */
function exposedPrefix(entry) {
  try {
    return JSON.parse(toText(fromBase64(entry?.value))?.trim() ?? "").prefix;
  } catch {
    return undefined;
  }
}

/**
 * Returns the lease of a record's check, which lasts for decades, unless other keys share it.
 * @type {(check: KeyRange, record: KeyRange) => Promise<Int64 | undefined>}
 */
async function ownLease(check, record) {
  const id = (await call("Range", check)).kvs?.[0].lease;
  const keys = id ? (await call("ListLeases", { id })).leases?.[0].keys : undefined;
  return keys?.every((key) => key === check.key || key === record.key) ? id : undefined;
}

/**
 * The instance's revision identifies the key that it comes from: a record under the service's own or exposed prefix, or
 * the check of a withdrawn record. The check is deleted too, because it would write the record again.
 * @type {(instance: ServiceInstance, permissions: ReturnType<typeof usePermissions>) => Promise<void>}
 */
async function deleteRecord(instance, { mayRead, mayWrite }) {
  const records = [recordKey(instance)];
  const pointer = only(EXPOSED_PREFIX + fromText(instance.service));
  const exposed = mayRead(pointer) && exposedPrefix((await call("Range", pointer)).kvs?.[0]);
  if (exposed) records.push(fromText(exposed + instance.id));

  for (const record of records) {
    const check = only(CHECKS_PREFIX + record);
    const keys = [only(record), check].filter(mayWrite);
    const lease = keys.length === 2 && mayRead(check) && (await ownLease(check, only(record)));
    for (const source of keys.filter(mayRead)) {
      const { succeeded } = await call("Txn", {
        compare: [{ ...source, target: "MOD", result: "EQUAL", mod_revision: instance.mod_revision }],
        success: keys.map((key) => ({ request_delete_range: key })),
      });
      if (succeeded && lease) await call("LeaseRevoke", { ID: lease });
      if (succeeded) return;
    }
  }
  throw new Error("Nothing was removed: the instance has just changed, or you may not change the key of its record.");
}

/** @param {{instance: ServiceInstance, onDone: () => void}} props */
export function DeregisterButton({ instance, onDone }) {
  const { service, id, node, managed, absence } = instance;
  const permissions = usePermissions();
  if (!managed && !permissions.mayWrite(only(recordKey(instance)))) return null;

  const submit = () =>
    (managed || absence ? call("Deregister", { service, id, node }) : deleteRecord(instance, permissions)).then(onDone);
  return html`
    <${FormButton} action="Deregister" danger onSubmit=${submit}>
      <p>This removes <code>${showText(id)}</code>${node && html` on <code>${showText(node)}</code>`} and its checks.</p>
      <p class="muted">A running client may register it again.${managed && " To keep traffic away, start maintenance instead."}</p>
    <//>`;
}
