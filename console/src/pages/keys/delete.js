// Deletes keys, unless they were written after the user saw them.

import { DialogButton, Form, FormButton, field } from "../../components/form.js";
import { whenLoaded } from "../../components/layout.js";
import { showBytes, withEscapes } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64, prefixRange, toEscapedText } from "../../lib/bytes.js";
import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { useCall } from "../../lib/query.js";
import { internalPrefixWarning } from "./internal.js";

/** @type {(range: KeyRange, seenRevision: Int64) => Promise<boolean>} */
async function deleteIfUnchanged(range, seenRevision) {
  const { succeeded = false } = await call("Txn", {
    compare: [{ ...range, target: "MOD", result: "LESS", mod_revision: String(BigInt(seenRevision) + 1n) }],
    success: [{ request_delete_range: range }],
  });
  return succeeded;
}

/** @type {(kv: KeyValue, onDeleted: () => void) => Content} */
export function deleteKeyButton({ key, mod_revision }, onDeleted) {
  const submit = async () => {
    if (!(await deleteIfUnchanged({ key }, mod_revision))) {
      throw new Error("The key has changed, so it was not deleted. Refresh the page to see its new value.");
    }
    onDeleted();
  };
  return html`
    <${FormButton} action="Delete key" danger onSubmit=${submit}>
      <p>This deletes <code>${showBytes(fromBase64(key))}</code>.</p>
    <//>`;
}

/** @type {(prefix: Bytes, onDeleted: () => void) => Content} */
export function deletePrefixButton(prefix, onDeleted) {
  /** @param {() => void} close */
  const content = (close) => html`<${DeletePrefixForm} prefix=${prefix} onDeleted=${onDeleted} onCancel=${close} />`;
  return html`<${DialogButton} label="Delete prefix" danger content=${content} />`;
}

/** @param {{prefix: Bytes, onDeleted: () => void, onCancel: () => void}} props */
function DeletePrefixForm({ prefix, onDeleted, onCancel }) {
  const query = useCall("Range", { ...prefixRange(prefix), count_only: true });
  return whenLoaded(query, (counted) => {
    /** @param {import("../../components/form.js").Fields} fields */
    const submit = async ({ confirmation }) => {
      if (confirmation !== toEscapedText(prefix)) throw new Error("That is not the prefix.");
      if (await deleteIfUnchanged(prefixRange(prefix), counted.header.revision)) return onDeleted();
      query.reload();
      throw new Error("Keys were written after they were counted, so nothing was deleted. Check the new count.");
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
