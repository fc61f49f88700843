// Forms and dialogs.

import { useCluster } from "../lib/cluster.js";
import { html } from "../lib/html.js";
import { useAction } from "../lib/query.js";
import { useLayoutEffect, useRef, useState } from "../vendor/hooks.js";
import { errorNotice, notice, whenLoaded } from "./layout.js";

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
  const [wasCancelRefused, setCancelRefused] = useState(false);
  const submit = withFields((fields) => {
    setCancelRefused(false);
    run(() => onSubmit(fields));
  });
  const cancel = () => (busy ? setCancelRefused(true) : onCancel?.());
  return html`
    <form class="form" data-sending=${busy} onSubmit=${submit}>
      ${children}
      ${errorNotice(error)}
      ${busy && wasCancelRefused && notice("warning", "The request has been sent, so it cannot be cancelled. Waiting for the response.")}
      <div class="actions">
        ${onCancel && html`<button type="button" onClick=${cancel}>Cancel</button>`}
        <button class="primary ${danger ? "danger" : ""}" aria-disabled=${busy}>${action}</button>
      </div>
    </form>`;
}

/**
 * Shows a dialog's form once its data has loaded. Until then, the user can still cancel.
 * @type {<T>(query: import("../lib/query.js").Query<T>, onCancel: () => void, show: (data: T) => Content) => Content}
 */
export const whenFormLoaded = (query, onCancel, show) => html`
  ${whenLoaded(query, show)}
  ${query.data === undefined && html`<div class="form"><div class="actions"><button onClick=${onCancel}>Cancel</button></div></div>`}`;

/** @param {{title: string, onClose: () => void, children: Content}} props */
export function Dialog({ title, onClose, children }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useLayoutEffect(() => {
    const opener = document.activeElement;
    dialog.current?.showModal();
    return () => queueMicrotask(() => opener instanceof HTMLElement && opener.focus());
  }, []);
  // Closing would look like cancelling the request. Browsers let a page refuse only one `cancel` event in a row.
  const stayWhileSending = (/** @type {Event} */ event) =>
    dialog.current?.querySelector("[data-sending]") && event.preventDefault();
  const onKeyDown = (/** @type {KeyboardEvent} */ event) => event.key === "Escape" && stayWhileSending(event);
  return html`
    <dialog ref=${dialog} aria-label=${title} onClose=${onClose} onCancel=${stayWhileSending} onKeyDown=${onKeyDown}>
      <h2>${title}</h2>${children}
    </dialog>`;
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
