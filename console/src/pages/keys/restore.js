// Writes an earlier value of a key as its next version, after showing what that changes.

import { Diff } from "../../components/diff.js";
import { DialogButton, Form, whenFormLoaded } from "../../components/form.js";
import { notice } from "../../components/layout.js";
import { showBytes } from "../../components/text.js";
import { fromBase64 } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { useCall } from "../../lib/query.js";
import { compareAndSwap, storedKey } from "./write.js";

/** @typedef {{label: string, version: KeyValue, onRestored: () => void}} RestoreProps */

/** @param {RestoreProps} props */
export function RestoreButton(props) {
  /** @param {() => void} close */
  const content = (close) => html`<${RestoreForm} ...${props} close=${close} />`;
  return (
    usePermissions().mayWrite({ key: props.version.key }) &&
    html`<${DialogButton} label=${props.label} content=${content} />`
  );
}

/** @param {RestoreProps & {close: () => void}} props */
function RestoreForm({ label, version, onRestored, close }) {
  const key = fromBase64(version.key);
  const value = fromBase64(version.value);
  const query = useCall("Range", { key: version.key, serializable: true });
  return whenFormLoaded(query, close, ({ kvs }) => {
    const current = storedKey(kvs?.[0]);
    const submit = async () => {
      if (!(await compareAndSwap(key, value, current)).succeeded) {
        query.reload();
        throw new Error("The key has just changed, so nothing was written. Check the new difference.");
      }
      close();
      onRestored();
    };
    return html`
      <${Form} action=${label} onSubmit=${submit} onCancel=${close}>
        <p>This ${current ? "overwrites" : "creates"} <code>${showBytes(key)}</code> with its value of revision ${version.mod_revision}.</p>
        <div class="card"><${Diff} before=${current?.value ?? ""} after=${value} /></div>
        ${version.lease && !current?.lease && notice("warning", "That version had a lease. The new one has none, so it never expires. A lock would stay held.")}
      <//>`;
  });
}
