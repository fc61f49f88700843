// Shortens a long text, and shows all of it on request. It has a button, so it cannot be inside a link.

import { html } from "../lib/html.js";
import { useState } from "../vendor/hooks.js";
import { MAX_INLINE_BYTES, showBytes, withEscapes } from "./text.js";

/** @param {{bytes: Bytes}} props */
export function LongText({ bytes }) {
  const [isWhole, setWhole] = useState(false);
  if (bytes.length <= MAX_INLINE_BYTES) return showBytes(bytes);
  return html`
    ${isWhole ? html`<bdi dir="ltr">${withEscapes(bytes)}</bdi>` : showBytes(bytes)}${" "}
    <button type="button" class="small" onClick=${() => setWhole(!isWhole)}>${isWhole ? "Show less" : "Show all"}</button>`;
}
