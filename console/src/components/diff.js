// Shows the difference between two values, line by line. It compares all of both, and renders long parts on request.

import { indentJson, plural, size } from "../lib/format.js";
import { html } from "../lib/html.js";
import { diffArrays } from "../vendor/diff/array.js";
import { useMemo, useState } from "../vendor/hooks.js";
import { withEscapes } from "./text.js";
import { hexDump } from "./value.js";

const CONTEXT_LINES = 3;
/** How much is shown of an unchanged line, and on each side of the change in a long line. */
const CONTEXT_BYTES = 200;
const MAX_EDITS = 1000;
const MAX_COMPARISON_MS = 1000;
const FIRST_CHANGES = 50;
const FIRST_RUN_LINES = 100;
const FIRST_LINE_BYTES = 1000;

/** @typedef {{value: Bytes[], added: boolean, removed: boolean}} Run */

/** @param {{before: Bytes, after: Bytes}} props */
export function Diff({ before, after }) {
  const [limit, setLimit] = useState(FIRST_CHANGES);
  const runs = useMemo(() => (before === after ? [] : compare(before, after)), [before, after]);
  if (before === after)
    return html`<p class="padded muted">${after ? "The value did not change." : "The value is empty."}</p>`;

  // A change is a removal, an addition, or both in a row.
  const starts = runs.flatMap((run, index) => (isChanged(run) && !isChanged(runs[index - 1]) ? index : []));
  const more = starts.length > limit && plural(starts.length - limit, "more change");
  return html`
    <div class="diff mono">
      ${runs.slice(0, starts[limit]).map((run) => (isChanged(run) ? html`<${ChangedLines} run=${run} />` : context(run.value)))}
      ${more && html`<div class="omitted">${showMore(more, () => setLimit(limit * 4))}</div>`}
    </div>`;
}

/** @param {Run} [run] */
const isChanged = (run) => run?.added || run?.removed;

/** @type {(before: Bytes, after: Bytes) => Run[]} */
function compare(before, after) {
  const [old, current] = comparable([before, after]).map((text) => (text ? text.split("\n") : []));
  /** @type {Run[]} */
  const runs =
    diffArrays(old, current, { maxEditLength: MAX_EDITS, timeout: MAX_COMPARISON_MS }) ?? replaceMiddle(old, current);
  for (const [index, run] of runs.entries())
    if (run.removed && runs[index + 1]?.added) shortenToChanges(run.value, runs[index + 1].value);
  return runs;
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

/**
 * Counts the equal items at the start of both, and then those at the end of the rest.
 * @type {(old: Bytes | Bytes[], current: Bytes | Bytes[]) => {head: number, tail: number}}
 */
function equalEnds(old, current) {
  const shorter = Math.min(old.length, current.length);
  let head = 0;
  while (head < shorter && old[head] === current[head]) head++;
  let tail = 0;
  while (head + tail < shorter && old.at(-1 - tail) === current.at(-1 - tail)) tail++;
  return { head, tail };
}

/**
 * Treats everything from the first to the last difference as replaced.
 * @type {(old: Bytes[], current: Bytes[]) => Run[]}
 */
function replaceMiddle(old, current) {
  const { head, tail } = equalEnds(old, current);
  return [
    { value: old.slice(0, head), added: false, removed: false },
    { value: old.slice(head, old.length - tail), added: false, removed: true },
    { value: current.slice(head, current.length - tail), added: true, removed: false },
    { value: old.slice(old.length - tail), added: false, removed: false },
  ];
}

/** An ellipsis in UTF-8. */
const ELLIPSIS = "\xe2\x80\xa6";

/**
 * Moves an offset back to the start of its UTF-8 sequence.
 * @type {(line: Bytes, offset: number) => number}
 */
function characterBoundary(line, offset) {
  let first = offset;
  while (first > 0 && offset - first < 3 && (line.charCodeAt(first) & 0xc0) === 0x80) first--;
  return first;
}

/**
 * Cuts the equal ends off each long line and its replacement, so that the part that changed is in view.
 * @type {(removed: Bytes[], added: Bytes[]) => void}
 */
function shortenToChanges(removed, added) {
  for (let index = 0; index < Math.min(removed.length, added.length); index++) {
    if (Math.max(removed[index].length, added[index].length) <= FIRST_LINE_BYTES) continue;
    const { head, tail } = equalEnds(removed[index], added[index]);
    for (const lines of [removed, added]) {
      const line = lines[index];
      const first = characterBoundary(line, Math.max(0, head - CONTEXT_BYTES));
      const end = characterBoundary(line, line.length - tail + CONTEXT_BYTES);
      lines[index] = (first > 0 ? ELLIPSIS : "") + line.slice(first, end) + (end < line.length ? ELLIPSIS : "");
    }
  }
}

/** @type {(amount: string, onClick: () => void) => Content} */
const showMore = (amount, onClick) =>
  html`<span class="muted">${amount} </span><button type="button" onClick=${onClick}>Show more</button>`;

/** @param {Bytes[]} lines */
function context(lines) {
  const show = (/** @type {Bytes} */ line) => html`<${Line} tag="div" line=${line} />`;
  if (lines.length <= 2 * CONTEXT_LINES + 1) return lines.map(show);
  const omitted = html`<div class="omitted">${plural(lines.length - 2 * CONTEXT_LINES, "unchanged line")}</div>`;
  return [...lines.slice(0, CONTEXT_LINES).map(show), omitted, ...lines.slice(-CONTEXT_LINES).map(show)];
}

/** @param {{run: Run}} props */
function ChangedLines({ run: { value: lines, added } }) {
  const [kept, setKept] = useState(FIRST_RUN_LINES);
  const show = (/** @type {Bytes} */ line) => html`<${Line} tag=${added ? "ins" : "del"} line=${line} />`;
  if (lines.length <= 2 * kept) return lines.map(show);
  const amount = plural(lines.length - 2 * kept, added ? "more added line" : "more removed line");
  const omitted = html`<div class="omitted">${showMore(amount, () => setKept(kept * 4))}</div>`;
  return [...lines.slice(0, kept).map(show), omitted, ...lines.slice(-kept).map(show)];
}

/** @param {{tag: string, line: Bytes}} props */
function Line({ tag, line }) {
  const [limit, setLimit] = useState(tag === "div" ? CONTEXT_BYTES : FIRST_LINE_BYTES);
  const text = useMemo(() => withEscapes(line.slice(0, characterBoundary(line, limit)), "block"), [line, limit]);
  const more = line.length > limit && showMore(`… ${size(line.length - limit)} more`, () => setLimit(limit * 8));
  return html`<${tag}>${text}${more}<//>`;
}
