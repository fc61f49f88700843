// Shows stored text. Hidden characters and invalid UTF-8 appear as marked escapes.

import { fromText, segments } from "../lib/bytes.js";
import { hexId } from "../lib/format.js";
import { html } from "../lib/html.js";
import { link } from "../lib/router.js";

const MAX_INLINE_BYTES = 400;

/** @type {(bytes: Bytes, kind?: import("../lib/bytes.js").TextKind) => Content} */
export const withEscapes = (bytes, kind) =>
  segments(bytes, kind).map(({ text, escaped }) => (escaped ? html`<span class="escape">${text}</span>` : text));

/** @param {Bytes} bytes */
export const showBytes = (bytes) =>
  html`<bdi dir="ltr">${withEscapes(bytes.slice(0, MAX_INLINE_BYTES))}${bytes.length > MAX_INLINE_BYTES && "…"}</bdi>`;

/** @param {string} text */
export const showText = (text) => showBytes(fromText(text));

/** @param {Bytes} key */
export const keyLink = (key) => html`<a class="mono" href=${link("key", { key })}>${showBytes(key)}</a>`;

/** @param {Int64} [id] */
export const leaseLink = (id) =>
  id ? html`<a class="mono" href=${link("lease", { id: hexId(id) })}>${hexId(id)}</a>` : "None";

/** @param {Bytes} value */
export const valuePreview = (value) => value && html`<span class="preview mono">${withEscapes(value, "line")}</span>`;
