// Shows a value as text, JSON or hex.

import { toArray, toHex, toText } from "../lib/bytes.js";
import { indentJson, size } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useMemo, useState } from "../vendor/hooks.js";
import { formatSwitch } from "./form.js";
import { Card } from "./layout.js";
import { withEscapes } from "./text.js";

/** More is rendered only on request. */
const RENDERED_BYTES = 64 << 10;

/** @param {{value: Bytes, name: Bytes}} props `name` is the key or path. */
export function ValueCard({ value, name }) {
  const json = useMemo(() => indentJson(value), [value]);
  const isText = useMemo(() => toText(value) !== undefined, [value]);
  const [chosen, choose] = useState(json ? "JSON" : isText ? "Text" : "Hex");
  const [limit, setLimit] = useState(RENDERED_BYTES);
  const formats = json ? ["Text", "JSON", "Hex"] : ["Text", "Hex"];
  const format = formats.includes(chosen) ? chosen : "Text";
  const source = format === "JSON" && json ? json : value;
  const content = useMemo(() => {
    const shown = source.slice(0, limit);
    if (format === "Hex") return hexDump(shown);
    return format === "JSON" ? highlightJson(shown) : withEscapes(shown, "block");
  }, [source, format, limit]);
  if (value === "") return html`<${Card} title="Value"><p class="padded muted">The value is empty.</p><//>`;
  // Browsers offer the clipboard only with TLS, or on localhost.
  const actions = html`
    ${isText && navigator.clipboard && html`<${CopyButton} value=${value} />`}
    <button onClick=${() => download(value, name)}>Download</button>
    ${formatSwitch(formats, format, choose)}`;
  return html`
    <${Card} title="Value" actions=${actions}>
      <pre class="value" data-format=${format} tabindex="0">${content}</pre>
      ${
        source.length > limit &&
        html`
        <footer>
          <span class="muted">Showing the first ${size(limit)}.</span>
          <button onClick=${() => setLimit(limit * 4)}>Show more</button>
        </footer>`
      }
    <//>`;
}

/** @param {{value: Bytes}} props */
function CopyButton({ value }) {
  const [label, setLabel] = useState("Copy");
  const copy = () =>
    navigator.clipboard.writeText(toText(value) ?? "").then(
      () => setLabel("Copied"),
      () => setLabel("Copy failed"),
    );
  return html`<button aria-live="polite" onClick=${copy} onBlur=${() => setLabel("Copy")}>${label}</button>`;
}

/** @type {(value: Bytes, name: Bytes) => void} */
export function download(value, name) {
  const anchor = document.createElement("a");
  anchor.href = URL.createObjectURL(new Blob([toArray(value)], { type: "application/octet-stream" }));
  anchor.download = toText(name.slice(name.lastIndexOf("/") + 1)) || "value";
  anchor.click();
  URL.revokeObjectURL(anchor.href);
}

/** @param {Bytes} bytes */
export const hexDump = (bytes) =>
  bytes.replace(
    /.{1,16}/gs,
    (row, offset) =>
      `${offset.toString(16).padStart(6, "0")}  ${toHex(row).padEnd(47)}  ${row.replace(/[^ -~]/g, ".")}\n`,
  );

/** @param {Bytes} json */
const highlightJson = (json) =>
  json.split(/("[^"\\]*(?:\\.[^"\\]*)*"?:?)/).map((part, index) => {
    if (index % 2 === 0) return part;
    return html`<span class=${part.endsWith('":') ? "json-name" : "json-string"}>${withEscapes(part, "line")}</span>`;
  });
