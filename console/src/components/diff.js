// Shows the difference between two values, line by line.

import { count, indentJson, size } from "../lib/format.js";
import { html } from "../lib/html.js";
import { diffArrays } from "../vendor/diff/array.js";
import { useMemo } from "../vendor/hooks.js";
import { withEscapes } from "./text.js";
import { hexDump, RENDERED_BYTES } from "./value.js";

const CONTEXT_LINES = 3;
const MAX_EDITS = 1000;
const MAX_RUN_LINES = 200;

/** @param {{before: Bytes, after: Bytes}} props */
export function Diff({ before, after }) {
  return useMemo(() => {
    if (before === after)
      return html`<p class="padded muted">${after ? "The value did not change." : "The value is empty."}</p>`;
    const [old, current] = comparable([before, after].map((value) => value.slice(0, RENDERED_BYTES))).map((text) =>
      text ? text.split("\n") : [],
    );
    const runs = diffArrays(old, current, { maxEditLength: MAX_EDITS }) ?? [
      { value: old, added: false, removed: true },
      { value: current, added: true, removed: false },
    ];
    const isPartial = Math.max(before.length, after.length) > RENDERED_BYTES;
    return html`
      <div class="diff mono">
        ${runs.map(showRun)}
        ${isPartial && html`<div class="omitted">Only the first ${size(RENDERED_BYTES)} were compared</div>`}
      </div>`;
  }, [before, after]);
}

/**
 * Converts both values to a form that has short lines and still differs.
 * @param {Bytes[]} values
 */
function comparable(values) {
  const [before, after] = values.map((value) => value && indentJson(value));
  if (before !== undefined && after !== undefined && before !== after) return [before, after];
  return values.some((value) => value.includes("\0")) ? values.map(hexDump) : values;
}

/** @param {{value: Bytes[], added: boolean, removed: boolean}} run */
function showRun({ value: lines, added, removed }) {
  const tag = added ? "ins" : removed ? "del" : "div";
  const show = (/** @type {Bytes} */ line) => html`<${tag}>${withEscapes(line, "block")}<//>`;
  const kept = added || removed ? MAX_RUN_LINES / 2 : CONTEXT_LINES;
  if (lines.length <= 2 * kept + 1) return lines.map(show);
  const omitted = html`<div class="omitted">${count(lines.length - 2 * kept)} more lines</div>`;
  return [...lines.slice(0, kept).map(show), omitted, ...lines.slice(-kept).map(show)];
}
