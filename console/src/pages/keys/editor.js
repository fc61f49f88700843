// Edits or creates a key by compare-and-swap. A conflict keeps the draft and shows both changes.

import { Diff } from "../../components/diff.js";
import { Form, field, formatSwitch } from "../../components/form.js";
import { Card, errorNotice, notice } from "../../components/layout.js";
import { call } from "../../lib/api.js";
import { fromBase64, fromHex, fromText, toBase64, toEditableText, toEscapedText, toHex } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { useAction } from "../../lib/query.js";
import { useLayoutEffect, useRef, useState } from "../../vendor/hooks.js";

/**
 * @typedef {{format: string, text: string}} Draft
 * @typedef {{theirs?: KeyValue, yours: Bytes}} Conflict `theirs` is missing if the key was deleted.
 */

/** @param {Draft} draft */
const draftBytes = ({ format, text }) => (format === "Hex" ? fromHex(text) : fromText(text));

/** @type {(value: Bytes, preferredFormat?: string) => Draft} */
function draftOf(value, preferredFormat) {
  const text = preferredFormat === "Hex" ? undefined : toEditableText(value);
  return text === undefined ? { format: "Hex", text: toHex(value) } : { format: "Text", text };
}

/**
 * Writes the value and keeps the lease if the key is still `expected`. A key that does not exist has revision 0.
 * @type {(key: Base64, value: Bytes, expected?: KeyValue) => Promise<Conflict | undefined>}
 */
async function compareAndSwap(key, value, expected) {
  const { succeeded, responses } = await call("Txn", {
    compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: expected?.mod_revision ?? "0" }],
    success: [{ request_put: { key, value: toBase64(value), lease: expected?.lease } }],
    failure: [{ request_range: { key } }],
  });
  return succeeded ? undefined : { theirs: responses?.[0].response_range?.kvs?.[0], yours: value };
}

/** @param {{original?: KeyValue, prefix?: Bytes, onSaved: (key: Bytes) => void, onCancel: () => void}} props */
export function Editor({ original, prefix = "", onSaved, onCancel }) {
  const [draft, setDraft] = useState(() => draftOf(fromBase64(original?.value)));
  const [conflict, setConflict] = useState(/** @type {Conflict | null} */ (null));
  const conversion = useAction();
  const textArea = useRef(/** @type {HTMLTextAreaElement | null} */ (null));
  useLayoutEffect(() => original && textArea.current?.focus(), []);
  useLayoutEffect(() => {
    if (conflict) scrollTo(0, 0);
  }, [conflict]);
  /** @param {string} format */
  const convert = (format) =>
    conversion.run(() => {
      const converted = draftOf(draftBytes(draft), format);
      if (converted.format !== format)
        throw new Error("This value has bytes that a text field would hide or change. Edit it as hex.");
      setDraft(converted);
    });
  /** @param {import("../../components/form.js").Fields} fields */
  const save = async ({ name, reviewed }) => {
    const key = original ? fromBase64(original.key) : prefix + fromText(name);
    const found = await compareAndSwap(toBase64(key), draftBytes(draft), reviewed ? conflict?.theirs : original);
    if (!found) onSaved(key);
    else if (original) setConflict(found);
    else throw new Error("This key already exists. Choose another name, or edit the existing key.");
  };
  /** @param {{currentTarget: HTMLTextAreaElement}} event */
  const onInput = (event) => setDraft({ ...draft, text: event.currentTarget.value });
  return html`
    ${conflict && conflictView(fromBase64(original?.value), conflict)}
    <${Card} title="Draft" actions=${formatSwitch(["Text", "Hex"], draft.format, convert)}>
      <${Form} action="Save" onSubmit=${save} onCancel=${onCancel}>
        ${errorNotice(conversion.error)}
        ${!original && field(prefix ? `Name, after ${toEscapedText(prefix)}` : "Name", "name")}
        <label class="field">
          Value
          <textarea ref=${textArea} class="mono" rows=${conflict ? 6 : 12} spellcheck=${false} value=${draft.text} onInput=${onInput} />
        </label>
        ${
          conflict &&
          html`
          <label class="checkbox" key=${conflict.theirs?.mod_revision ?? "deleted"}>
            <input type="checkbox" name="reviewed" required />
            ${conflict.theirs ? `Replace revision ${conflict.theirs.mod_revision} with this draft` : "Create the key again"}
          </label>`
        }
      <//>
    <//>`;
}

/** @type {(original: Bytes, conflict: Conflict) => Content} */
const conflictView = (original, { theirs, yours }) => html`
  ${notice("bad", `Not saved: another client ${theirs ? "changed" : "deleted"} this key while you were editing. Your draft is below.`)}
  <div class="columns">
    <${Card} title="Their change"><${Diff} before=${original} after=${fromBase64(theirs?.value)} /><//>
    <${Card} title="Your change"><${Diff} before=${original} after=${yours} /><//>
  </div>`;
