// Deletes keys, unless they are newer than those that the user saw.

import { DialogButton, Form, FormButton, field, whenFormLoaded } from "../../components/form.js";
import { showBytes, withEscapes } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64, prefixRange, toEscapedText } from "../../lib/bytes.js";
import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { useCall } from "../../lib/query.js";
import { internalPrefixWarning } from "./internal.js";

/**
 * Deletes a range, unless one of its keys was modified (`MOD`) or created (`CREATE`) after `seenRevision`.
 * @type {(range: KeyRange, target: "MOD" | "CREATE", seenRevision: Int64) => Promise<Responses["Txn"]>}
 */
function deleteUnlessNewer(range, target, seenRevision) {
  const bound = { [target === "MOD" ? "mod_revision" : "create_revision"]: String(BigInt(seenRevision) + 1n) };
  return call("Txn", {
    compare: [{ ...range, target, result: "LESS", ...bound }],
    success: [{ request_delete_range: range }],
  });
}

/** @type {(kv: KeyValue, onDeleted: () => void) => Content} */
export function deleteKeyButton({ key, mod_revision }, onDeleted) {
  const submit = async () => {
    if (!(await deleteUnlessNewer({ key }, "MOD", mod_revision)).succeeded) {
      throw new Error("The key has changed, so it was not deleted. Refresh the page to see its new value.");
    }
    onDeleted();
  };
  return html`
    <${FormButton} action="Delete key" danger onSubmit=${submit}>
      <p>This deletes <code>${showBytes(fromBase64(key))}</code>.</p>
    <//>`;
}

/**
 * `onDeleted` gets no revision if the keys were already gone, as they are after a lost response.
 * @type {(prefix: Bytes, onDeleted: (revision?: Int64) => void) => Content}
 */
export function deletePrefixButton(prefix, onDeleted) {
  /** @param {() => void} close */
  const content = (close) => html`<${DeletePrefixForm} prefix=${prefix} onDeleted=${onDeleted} onCancel=${close} />`;
  return html`<${DialogButton} label="Delete prefix" danger content=${content} />`;
}

/** @param {{prefix: Bytes, onDeleted: (revision?: Int64) => void, onCancel: () => void}} props */
function DeletePrefixForm({ prefix, onDeleted, onCancel }) {
  // A count that is out of date is safe, because the deletion checks it.
  const query = useCall("Range", { ...prefixRange(prefix), count_only: true, serializable: true });
  return whenFormLoaded(query, onCancel, (counted) => {
    /** @param {import("../../components/form.js").Fields} fields */
    const submit = async ({ confirmation }) => {
      if (confirmation !== toEscapedText(prefix)) throw new Error("That is not the prefix.");
      const { succeeded, header, responses } = await deleteUnlessNewer(
        prefixRange(prefix),
        "CREATE",
        counted.header.revision,
      );
      if (succeeded) return onDeleted(responses?.[0].response_delete_range?.deleted && header.revision);
      query.reload();
      throw new Error("Keys were created after the count, so nothing was deleted. Check the new count.");
    };
    const keys = plural(counted.count, "key");
    return html`
      <${Form} action="Delete ${keys}" danger onSubmit=${submit} onCancel=${onCancel}>
        <p>This deletes <strong>${keys}</strong> with the prefix <code>${withEscapes(prefix)}</code>.</p>
        ${internalPrefixWarning(prefix)}
        ${field("Type the prefix to confirm", "confirmation")}
      <//>`;
  });
}
