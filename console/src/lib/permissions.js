// Decides which actions to offer. The member checks every call again.

import { fromBase64 } from "./bytes.js";
import { useCluster } from "./cluster.js";

/** Sorts after every byte string. */
const UNBOUNDED = "\u0100";

/**
 * Returns a range's start and exclusive end.
 * @param {KeyRange} range
 */
function bounds({ key, range_end }) {
  const start = fromBase64(key);
  const end = fromBase64(range_end) || `${start}\0`;
  return { start, end: end === "\0" ? UNBOUNDED : end };
}

/** @param {KeySpan[]} spans */
const decode = (spans = []) =>
  spans.map(({ start, end }) => ({ start: fromBase64(start), end: fromBase64(end) || UNBOUNDED }));

/** @type {(spans: KeySpan[] | undefined, range: KeyRange) => boolean} */
function cover(spans, range) {
  const { start, end } = bounds(range);
  return decode(spans).some((span) => span.start <= start && end <= span.end);
}

/** @type {(spans: KeySpan[] | undefined, range: KeyRange) => boolean} */
function overlap(spans, range) {
  const { start, end } = bounds(range);
  return decode(spans).some((span) => span.start < end && start < span.end);
}

export function usePermissions() {
  const { info, overview } = useCluster();
  const writable = info.read_only ? [] : overview.writable;
  return {
    mayRead: (/** @type {KeyRange} */ range) => cover(overview.readable, range),
    mayWrite: (/** @type {KeyRange} */ range) => cover(writable, range),
    /** The console reads a key before it creates it. */
    mayCreateIn: (/** @type {KeyRange} */ range) => overlap(writable, range) && overlap(overview.readable, range),
  };
}
