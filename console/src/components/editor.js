// Edits the value of a key or znode. A conflict keeps the draft and shows both changes.

import { Code, hasCode, messageOf, TIMED_OUT_TEXT } from "../lib/api.js";
import { fromArray, fromText, toText } from "../lib/bytes.js";
import { findDraft, useDraftKeeper } from "../lib/drafts.js";
import {
  fromEditable,
  invisibleCharacters,
  isTooLargeToEdit,
  jsonError,
  LINE_ENDS,
  lineEndsOf,
  startsLikeJson,
  toEditable,
} from "../lib/editable.js";
import { indentJson, size } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useAction } from "../lib/query.js";
import { useLayoutEffect, useMemo, useRef, useState } from "../vendor/hooks.js";
import { Diff } from "./diff.js";
import { Dialog, Form, formatSwitch } from "./form.js";
import { badge, Card, errorNotice, notice } from "./layout.js";
import { download, ValueCard } from "./value.js";

/** The member's own limit is usually lower. */
const MAX_UPLOAD_BYTES = 10_000_000;
const MAX_LISTED_CHARACTERS = 5;
const TOO_LARGE = "This value is too large to edit here. Download it below, change the file, upload it, and save.";

/**
 * @typedef {import("../lib/editable.js").Editable} Editable
 * @typedef {import("./form.js").Fields} Fields
 * @typedef {{theirs?: Stored, cause: string, confirmation: string}} Conflict `theirs` is missing after a deletion.
 * @typedef {(value: Bytes, expected: Stored | undefined, fields: Fields) => Promise<Conflict | undefined>} Write
 */

/**
 * @typedef {object} EditorProps
 * @property {string} href The page's address, which identifies its draft.
 * @property {Bytes} name The key or path. For a new entry, its parent.
 * @property {Stored} [original]
 * @property {(entered: Fields, wasDeleted: boolean) => Content} [inputs] Further fields of the form.
 * @property {Write} write Stores the value if the entry is still as `expected`.
 * @property {(fields: Fields) => void} onSaved
 * @property {() => void} onCancel
 */

/** @param {EditorProps} props */
export function Editor({ href, name, original, inputs, write, onSaved, onCancel }) {
  const stored = original?.value ?? "";
  const [editable, setEditable] = useState(() => findDraft(href)?.editable ?? toEditable(stored));
  const [fields, setFields] = useState(() => findDraft(href)?.fields ?? {});
  const [conflict, setConflict] = useState(/** @type {(Conflict & {yours: Bytes}) | null} */ (null));
  const [wasRejectedAsJson, setRejectedAsJson] = useState(false);
  const [isSaving, setSaving] = useState(false);
  /** The value of a save that failed, and may have taken effect anyway. */
  const unconfirmed = useRef(/** @type {Bytes | undefined} */ (undefined));
  const value = useMemo(() => valueIfValid(editable), [editable]);
  const isChanged = value !== stored || Boolean(fields.name);
  const dropDraft = useDraftKeeper(href, isChanged ? { href, name, original, editable, fields } : undefined);
  const { confirmDiscard, dialog } = useDiscardDialog();
  const json = useJsonCheck(editable, stored, fields.name ?? name);

  /** @param {Fields} entered */
  const save = async (entered) => {
    if (json?.error && !entered.not_json) return setRejectedAsJson(true);
    const yours = fromEditable(editable);
    const expected = entered.reviewed ? conflict?.theirs : original;
    const earlier = unconfirmed.current;
    unconfirmed.current = yours;

    // Anything typed from now on would be lost when the editor closes.
    setSaving(true);
    const found = await write(yours, expected, entered)
      .catch(warnIfUnconfirmed)
      .finally(() => setSaving(false));
    unconfirmed.current = undefined;
    const hasEarlierSucceeded = earlier !== undefined && found?.theirs?.value === earlier;
    if (found && !(hasEarlierSucceeded && earlier === yours)) {
      setConflict({ ...found, yours, ...(hasEarlierSucceeded && { cause: "your earlier save took effect" }) });
      return scrollTo(0, 0);
    }
    dropDraft();
    onSaved(entered);
  };
  const cancel = () =>
    confirmDiscard(isChanged, () => {
      dropDraft();
      onCancel();
    });
  /** @param {Editable} uploaded */
  const replace = (uploaded) => confirmDiscard(value !== stored, () => setEditable(uploaded));
  /** @param {{target: HTMLInputElement}} event */
  const remember = ({ target }) => target.type !== "password" && setFields({ ...fields, [target.name]: target.value });

  const tools = useTools(editable, setEditable, replace, json);
  const isFile = editable.format === "File";
  const textArea = html`
    <${ValueField} editable=${editable} onChange=${setEditable} rows=${conflict ? 6 : 12}
      focused=${Boolean(original)} readOnly=${isSaving} />`;
  return html`
    ${conflict && conflictView(name, stored, conflict)}
    <${Card} title="Draft" actions=${tools.buttons}>
      <${Form} action="Save" onSubmit=${save} onCancel=${cancel}>
        ${errorNotice(tools.error)}
        <div class="fields" onInput=${remember}>${inputs?.(fields, Boolean(conflict && !conflict.theirs))}</div>
        ${isFile ? notice("neutral", TOO_LARGE) : textArea}
        ${statusLine(editable, setEditable, value, json)}
        ${wasRejectedAsJson && json?.error && notice("bad", `Not saved: the draft is not valid JSON. ${json.error}.`)}
        ${wasRejectedAsJson && json?.error && checkbox("not_json", "Save it although it is not JSON")}
        ${conflict && checkbox("reviewed", conflict.confirmation, conflict.theirs?.revision)}
      <//>
    <//>
    ${isFile && html`<${ValueCard} value=${editable.source} name=${name} />`}
    ${dialog}`;
}

/** @type {(error: unknown) => never} */
function warnIfUnconfirmed(error) {
  if (!hasCode(error, Code.unavailable) || messageOf(error) === TIMED_OUT_TEXT) throw error;
  throw new Error(`${messageOf(error)}. The save may have taken effect. Saving again is safe.`);
}

/** @param {Editable} editable */
function valueIfValid(editable) {
  try {
    return fromEditable(editable);
  } catch {
    return undefined;
  }
}

/**
 * Returns undefined unless the draft seems meant to be JSON.
 * @type {(editable: Editable, stored: Bytes, name: string) => {error?: string} | undefined}
 */
function useJsonCheck({ format, text: typed, source }, stored, name) {
  const fileText = useMemo(
    () => (format === "File" ? toText(source)?.replace(/^\ufeff/, "") : undefined),
    [format, source],
  );
  const text = fileText ?? typed;
  const wasJson = useMemo(() => indentJson(stored) !== undefined, [stored]);
  const error = useMemo(() => jsonError(text), [text]);
  const isMeant = wasJson || name.endsWith(".json") || startsLikeJson(text) || (!error && /^\s*\[/.test(text));
  return (format === "Text" || fileText) && isMeant ? { error } : undefined;
}

function useDiscardDialog() {
  const [pending, setPending] = useState(/** @type {{proceed: () => void} | null} */ (null));
  const close = () => setPending(null);
  const discard = () => {
    close();
    pending?.proceed();
  };
  return {
    /** @type {(hasChanges: boolean, proceed: () => void) => void} */
    confirmDiscard: (hasChanges, proceed) => (hasChanges ? setPending({ proceed }) : proceed()),
    dialog:
      pending &&
      html`
      <${Dialog} title="Discard your changes?" onClose=${close}>
        <div class="form">
          <p>The draft has changes that are not saved.</p>
          <div class="actions">
            <button onClick=${close}>Keep editing</button>
            <button class="primary danger" onClick=${discard}>Discard</button>
          </div>
        </div>
      <//>`,
  };
}

/**
 * The buttons that format, upload and convert the draft.
 * @param {Editable} editable
 * @param {(changed: Editable) => void} onChange
 * @param {(uploaded: Editable) => void} onUpload
 * @param {{error?: string}} [json]
 */
function useTools(editable, onChange, onUpload, json) {
  const { error, run, reset } = useAction();
  const picker = useRef(/** @type {HTMLInputElement | null} */ (null));
  useLayoutEffect(reset, [editable]);

  /** @param {string} format */
  const convert = (format) => {
    const converted = toEditable(fromEditable(editable), format);
    if (converted.format === "File") throw new Error(`This value is too large to edit as ${format.toLowerCase()}.`);
    if (converted.format !== format) throw new Error("This value is not UTF-8, so it can be edited only as hex.");
    onChange(converted);
  };
  const indent = () => {
    if (json?.error) throw new Error(`The draft is not valid JSON. ${json.error}.`);
    const indented = indentJson(fromText(editable.text));
    if (indented && isTooLargeToEdit(indented)) throw new Error("The formatted value would be too large to edit here.");
    if (indented) onChange({ ...editable, text: toText(indented) + (editable.text.endsWith("\n") ? "\n" : "") });
  };
  const upload = async () => {
    const file = picker.current?.files?.[0];
    if (!picker.current || !file) return;
    // Choosing the same file again must also fire an event.
    picker.current.value = "";
    if (file.size > MAX_UPLOAD_BYTES)
      throw new Error(`The file has ${size(file.size)}, and the editor takes at most ${size(MAX_UPLOAD_BYTES)}.`);
    onUpload(toEditable(fromArray(new Uint8Array(await file.arrayBuffer()))));
  };

  const hasTextArea = editable.format !== "File";
  const buttons = html`
    ${hasTextArea && json && html`<button onClick=${() => run(indent)}>Format JSON</button>`}
    <button onClick=${() => picker.current?.click()}>Upload</button>
    <input ref=${picker} type="file" hidden onChange=${() => run(upload)} />
    ${hasTextArea && formatSwitch(["Text", "Hex"], editable.format, (format) => run(() => convert(format)))}`;
  return { buttons, error };
}

/** @param {{editable: Editable, onChange: (changed: Editable) => void, rows: number, focused: boolean, readOnly: boolean}} props */
function ValueField({ editable, onChange, rows, focused, readOnly }) {
  const textArea = useRef(/** @type {HTMLTextAreaElement | null} */ (null));
  useLayoutEffect(() => {
    if (focused) textArea.current?.focus();
  }, []);
  /** @param {{currentTarget: HTMLTextAreaElement}} event */
  const onInput = (event) => onChange({ ...editable, text: event.currentTarget.value });
  return html`
    <label class="field">
      Value
      <textarea ref=${textArea} class="mono" dir="auto" rows=${rows} spellcheck=${false} autocapitalize="off"
        readOnly=${readOnly} value=${editable.text} onInput=${onInput} />
    </label>`;
}

/** @type {(editable: Editable, onChange: (changed: Editable) => void, value?: Bytes, json?: {error?: string}) => Content} */
function statusLine(editable, onChange, value, json) {
  const invisible = invisibleCharacters(editable.text);
  const listed =
    invisible.slice(0, MAX_LISTED_CHARACTERS).join(", ") + (invisible.length > MAX_LISTED_CHARACTERS ? ", …" : "");
  /** @param {{currentTarget: HTMLSelectElement}} event */
  const choose = (event) => onChange({ ...editable, lineEnds: event.currentTarget.value });
  const isText = editable.format === "Text";
  const choices = [...new Set([...Object.keys(LINE_ENDS), isText ? lineEndsOf(editable.source) : "LF"])];
  const lineEnds = html`
    <label>
      Line ends
      <select value=${editable.lineEnds} onChange=${choose}>${choices.map((name) => html`<option>${name}</option>`)}</select>
    </label>`;
  return html`
    <div class="editor-status muted small">
      ${value === undefined ? badge("bad", "Invalid hex") : html`<span>${size(value.length)}</span>`}
      ${json && (json.error ? badge("bad", "Invalid JSON") : badge("good", "Valid JSON"))}
      ${editable.hasBom && badge("neutral", "Byte order mark")}
      ${listed && badge("neutral", `Invisible: ${listed}`)}
      ${isText && lineEnds}
    </div>`;
}

/**
 * The box is cleared when `subject` changes.
 * @type {(name: string, label: string, subject?: string) => Content}
 */
const checkbox = (name, label, subject = "") =>
  html`<label class="checkbox" key=${name + subject}><input type="checkbox" name=${name} required />${label}</label>`;

/** @type {(name: Bytes, original: Bytes, conflict: Conflict & {yours: Bytes}) => Content} */
const conflictView = (name, original, { theirs, yours, cause }) => html`
  ${notice("bad", `Not saved: ${cause} while you were editing. Your draft is below.`)}
  <div class="columns">
    ${
      theirs &&
      html`
      <${Card} title="Their change" actions=${html`<button onClick=${() => download(theirs.value, name)}>Download theirs</button>`}>
        <${Diff} before=${original} after=${theirs.value} />
      <//>`
    }
    <${Card} title="Your change"><${Diff} before=${original} after=${yours} /><//>
  </div>`;
