// Draws holders, instances and gaps as bars over time, latest first. Each row also describes its bar in words.

import { showText } from "../../components/text.js";
import { capitalize, dateTime, duration, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { momentText } from "../../lib/moments.js";
import { useState } from "../../vendor/hooks.js";
import { endingText, endingTone } from "./endings.js";

const FIRST_ROWS = 20;
const MIN_AXIS_MS = 10_000;

/** @type {Partial<Record<string, string>>} */
const ROLES = { SHARED_HOLDER: "shared", HOLDER_OR_WAITER: "held or waited" };

/**
 * `end` is missing while the row lasts. `style` is a class of its bar.
 * @typedef {{start?: Moment, end?: Moment, name: Content, details: Content, cause: Content, tone: Tone, style?: string}} Row
 */

/** @type {(moment?: Moment) => number | undefined} */
const timeOf = (moment) => Number(moment?.time_ms ?? moment?.member_time_ms) || undefined;

/** @type {(span: Span) => Row} */
function spanRow({ kind, id, token, client = {}, start, end, ending, changes, may_start_later }) {
  if (kind === "SUMMARY") {
    const name = plural(changes, "change");
    return { start, end, name, details: "", cause: "Too quick to record singly", tone: "accent", style: "hatched" };
  }

  const isInstance = kind === "INSTANCE";
  const name = isInstance ? id : (client.host ?? client.address ?? id);
  const details = [
    isInstance && client.host,
    client.program,
    client.pid && `process ${client.pid}`,
    client.user && `user ${client.user}`,
    client.address !== name && client.address && `from ${client.address}`,
    !isInstance && `token ${token}`,
    ROLES[kind ?? ""],
    may_start_later && "may have started later",
  ];
  return {
    start,
    end,
    name: showText(name ?? "Unknown client"),
    details: showText(details.filter(Boolean).join(" · ")),
    cause: end ? endingText(ending) : "Current",
    tone: end ? endingTone(ending) : "good",
    style: may_start_later || !timeOf(start) ? "vague" : undefined,
  };
}

/** @type {(gap: Gap) => Row} */
const gapRow = ({ from, to, text = "" }) => ({
  start: from,
  end: to,
  name: "Gap in the records",
  details: "Entries may be missing",
  cause: showText(capitalize(text)),
  tone: "warning",
  style: "hatched",
});

/**
 * Orders by revisions, which a wrong clock cannot disturb.
 * @type {(a: Row, b: Row) => number}
 */
const latestFirst = (a, b) =>
  Number((b.end ?? b.start)?.revision ?? 0) - Number((a.end ?? a.start)?.revision ?? 0) ||
  Number(b.start?.revision ?? 0) - Number(a.start?.revision ?? 0);

/** @param {{timeline: Responses["Timeline"], periodMs: number, atMs: number}} props */
export function Bars({ timeline: { spans = [], gaps = [], now_ms }, periodMs, atMs }) {
  const [limit, setLimit] = useState(FIRST_ROWS);
  const shownGaps = gaps.filter(
    ({ from, to }) => !atMs || ((timeOf(from) ?? 0) <= atMs && atMs <= (timeOf(to) ?? atMs)),
  );
  const all = [...spans.map(spanRow), ...shownGaps.map(gapRow)].sort(latestFirst);
  const rows = all.slice(0, limit);
  if (rows.length === 0) return null;

  // The axis fits the rows in view, so that quick changes are not squeezed into the end of a long period.
  const now = Number(now_ms);
  const times = rows.flatMap(({ start, end }) => [timeOf(start) ?? [], end ? (timeOf(end) ?? []) : now].flat());
  const right = Math.max(...times, atMs || now);
  const left = Math.min(right - MIN_AXIS_MS, Math.max(now - periodMs, Math.min(...times, atMs || now)));
  /** @param {number} time */
  const percent = (time) => Math.min(100, Math.max(0, (100 * (time - left)) / (right - left)));
  /** @param {Pick<Row, "start" | "end">} row */
  const extent = ({ start, end }) => {
    const to = percent(timeOf(end) ?? right);
    return { from: Math.min(to, percent(timeOf(start) ?? left)), to };
  };
  /** @type {(classes: string, extent: {from: number, to: number}) => Content} */
  const bar = (classes, { from, to }) =>
    html`<span class=${classes} style=${{ right: `${100 - to}%`, width: `${to - from}%` }} />`;
  const marks = [
    gaps.map(({ from, to }) => bar("gap hatched warning", extent({ start: from, end: to }))),
    atMs !== 0 && bar("instant", { from: percent(atMs), to: percent(atMs) }),
  ];

  /** @param {Row} row */
  const draw = (row) => {
    const { from, to } = extent(row);
    // The cause stands at the bar's end, on the side that has more space.
    const place = to > 50 ? { marginRight: `${100 - to}%`, textAlign: "right" } : { marginLeft: `${to}%` };
    return html`
      <li class=${row.tone}>
        <div><strong>${row.name}</strong><div class="muted small">${row.details}</div></div>
        <div>
          <div class="muted small">${period(row, now)}</div>
          <div class="track" aria-hidden="true">${marks}${bar(`bar ${row.style ?? ""}`, { from, to })}</div>
          <div class="cause small" style=${place}>${row.cause}</div>
        </div>
      </li>`;
  };
  return html`
    <div class="timeline">
      <div class="axis" aria-hidden="true">
        <span>${dateTime(String(left))}</span><span>${right === now ? "now" : dateTime(String(right))}</span>
      </div>
      <ol>${rows.map(draw)}</ol>
      ${all.length > limit && html`<button onClick=${() => setLimit(limit * 4)}>Show earlier entries</button>`}
    </div>`;
}

/** @type {(row: Row, now: number) => string} */
function period({ start, end }, now) {
  const length = (end ? Number(end.time_ms) : now) - Number(start?.time_ms);
  // Times from clocks that disagree would give a wrong length.
  const isMeasured = length >= 0 && !start?.member_time_ms && !end?.member_time_ms;
  const [from, to] = [momentText(start), momentText(end)];
  const day = /^\d[^,]*, /.exec(from)?.[0] ?? "";
  const times = end ? `From ${from} to ${to.startsWith(day) ? to.slice(day.length) : to}` : `Since ${from}`;
  return isMeasured ? `${times} · ${duration(length)}` : times;
}
