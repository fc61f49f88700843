// Shows stored text. Hidden characters and invalid UTF-8 appear as marked escapes.

import { fromText, segments } from "../lib/bytes.js";
import { hexId } from "../lib/format.js";
import { html } from "../lib/html.js";
import { link } from "../lib/router.js";

export const MAX_INLINE_BYTES = 400;
/** A longer text keeps this much of its end, where names usually differ. */
const END_BYTES = 100;

/** @type {(bytes: Bytes, kind?: import("../lib/bytes.js").TextKind) => Content} */
export const withEscapes = (bytes, kind) =>
  segments(bytes, kind).map(({ text, escaped }) => (escaped ? html`<span class="escape">${text}</span>` : text));

/** @param {Bytes} bytes */
export function showBytes(bytes) {
  if (bytes.length <= MAX_INLINE_BYTES) return html`<bdi dir="ltr">${withEscapes(bytes)}</bdi>`;
  const start = bytes.slice(0, characterStart(bytes, MAX_INLINE_BYTES - END_BYTES));
  const end = bytes.slice(characterStart(bytes, bytes.length - END_BYTES));
  return html`<bdi dir="ltr">${withEscapes(start)}…${withEscapes(end)}</bdi>`;
}

/**
 * Moves an offset past the rest of a UTF-8 character, so that a cut leaves no invalid bytes.
 * @type {(bytes: Bytes, offset: number) => number}
 */
const characterStart = (bytes, offset) => offset + bytes.slice(offset, offset + 3).search(/[^\x80-\xbf]|$/);

/** @param {string} text */
export const showText = (text) => showBytes(fromText(text));

/** @param {Bytes} key */
export const keyLink = (key) => html`<a class="mono" href=${link("key", { key })}>${showBytes(key)}</a>`;

/** @param {Int64} [id] */
export const leaseLink = (id) =>
  id ? html`<a class="mono" href=${link("lease", { id: hexId(id) })}>${hexId(id)}</a>` : "None";

/** @param {Bytes} value */
export const valuePreview = (value) => value && html`<span class="preview mono">${withEscapes(value, "line")}</span>`;
