// Forms and dialogs.

import { useCluster } from "../lib/cluster.js";
import { html } from "../lib/html.js";
import { useAction } from "../lib/query.js";
import { useLayoutEffect, useRef, useState } from "../vendor/hooks.js";
import { errorNotice } from "./layout.js";

/** @typedef {Record<string, string>} Fields */

/** @type {(handle: (fields: Fields) => void) => (event: SubmitEvent & {currentTarget: HTMLFormElement}) => void} */
export const withFields = (handle) => (event) => {
  event.preventDefault();
  handle(Object.fromEntries([...new FormData(event.currentTarget)].map(([name, value]) => [name, String(value)])));
};

/** @type {(label: string, name: string, attributes?: object) => Content} */
export const field = (label, name, attributes) => html`
  <label class="field">
    ${label}<input name=${name} required autocomplete="off" autocapitalize="off" spellcheck=${false} ...${attributes} />
  </label>`;

/** @type {(label: string, name: string, options: [value: string, text: string][]) => Content} */
export const selectField = (label, name, options) => html`
  <label class="field">
    ${label}
    <select name=${name} required>${options.map(([value, text]) => html`<option value=${value}>${text}</option>`)}</select>
  </label>`;

/** @type {(formats: string[], current: string, choose: (format: string) => void) => Content} */
export const formatSwitch = (formats, current, choose) => html`
  <div class="switch" role="group" aria-label="Format">
    ${formats.map(
      (format) => html`
      <button type="button" aria-pressed=${format === current} onClick=${() => choose(format)}>${format}</button>`,
    )}
  </div>`;

/**
 * @typedef {object} FormProps
 * @property {string} action The text of the submit button.
 * @property {(fields: Fields) => unknown} onSubmit If it fails, the form shows the error.
 * @property {() => void} [onCancel]
 * @property {boolean} [danger]
 * @property {Content} children
 */

/** @param {FormProps} props */
export function Form({ action, onSubmit, onCancel, danger, children }) {
  const { busy, error, run } = useAction();
  return html`
    <form class="form" onSubmit=${withFields((fields) => run(() => onSubmit(fields)))}>
      ${children}
      ${errorNotice(error)}
      <div class="actions">
        ${onCancel && html`<button type="button" onClick=${onCancel}>Cancel</button>`}
        <button class="primary ${danger ? "danger" : ""}" aria-disabled=${busy}>${action}</button>
      </div>
    </form>`;
}

/** @param {{title: string, onClose: () => void, children: Content}} props */
export function Dialog({ title, onClose, children }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useLayoutEffect(() => {
    const opener = document.activeElement;
    dialog.current?.showModal();
    return () => queueMicrotask(() => opener instanceof HTMLElement && opener.focus());
  }, []);
  return html`<dialog ref=${dialog} aria-label=${title} onClose=${onClose}><h2>${title}</h2>${children}</dialog>`;
}

/**
 * A button that opens a dialog for a change. A read-only console does not show it.
 * @param {{label: string, danger?: boolean, content: (close: () => void) => Content}} props
 */
export function DialogButton({ label, danger, content }) {
  // A refresh may turn the button into another action, such as the opposite one. An open dialog keeps its own.
  const [opened, setOpened] = useState(/** @type {{label: string, content: typeof content} | null} */ (null));
  const close = () => setOpened(null);
  const shown = opened?.label === label ? { label, content } : opened;
  return (
    !useCluster().info.read_only &&
    html`
    <button class=${danger && "danger"} onClick=${() => setOpened({ label, content })}>${label}</button>
    ${shown && html`<${Dialog} title=${shown.label} onClose=${close}>${shown.content(close)}<//>`}`
  );
}

/**
 * A `DialogButton` whose dialog is a form that closes when it succeeds.
 * @param {FormProps} props
 */
export function FormButton(props) {
  /** @param {() => void} close */
  const content = (close) => {
    /** @param {Fields} fields */
    const submit = async (fields) => {
      await props.onSubmit(fields);
      close();
    };
    return html`<${Form} ...${props} onSubmit=${submit} onCancel=${close} />`;
  };
  return html`<${DialogButton} label=${props.action} danger=${props.danger} content=${content} />`;
}
