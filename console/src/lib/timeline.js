// Turns the members' counters into the samples of the charts, and remembers the last details of each member.

const RETENTION_MS = 15 * 60_000;

/**
 * @typedef {"reads" | "writes" | "readMs" | "writeMs" | "syncMs" | "size"} Measure
 * @typedef {{time: number} & Partial<Record<Measure, number>>} Sample
 */

export class Timeline {
  /** @type {Sample[]} */
  samples = [];
  /** @type {Map<Int64, {time: number, details: MemberDetails}>} */
  lastSeen = new Map();

  /** @param {Overview} overview */
  add(overview) {
    const time = Date.now();
    /** @type {[MemberDetails, MemberDetails][]} */
    const intervals = [];
    const previous = this.lastSeen;
    this.lastSeen = new Map();
    for (const { member, details } of overview.members) {
      const before = previous.get(member.ID);
      const latest = details ? { time, details } : before;
      if (latest) this.lastSeen.set(member.ID, latest);
      if (details && before && Number(details.time_ms) > Number(before.details.time_ms))
        intervals.push([before.details, details]);
    }
    if (intervals.length === 0) return;
    const reads = summarize(intervals, "reads");
    const writes = summarize(intervals, "writes");
    this.samples = this.samples.filter((sample) => time - sample.time < RETENTION_MS);
    this.samples.push({
      time,
      reads: reads.rate,
      writes: writes.rate,
      readMs: reads.meanMs,
      writeMs: writes.meanMs,
      syncMs: summarize(intervals, "syncs").meanMs,
      size: Math.max(...intervals.map(([, after]) => Number(after.status.dbSize ?? 0))),
    });
  }
}

/**
 * @param {[MemberDetails, MemberDetails][]} intervals
 * @param {"reads" | "writes" | "syncs"} kind
 */
function summarize(intervals, kind) {
  const total = { rate: 0, count: 0, seconds: 0 };
  for (const [before, after] of intervals) {
    const count = Number(after[kind].count ?? 0) - Number(before[kind].count ?? 0);
    const seconds = (after[kind].seconds ?? 0) - (before[kind].seconds ?? 0);
    // Counters start again when a member restarts.
    if (count < 0 || seconds < 0) continue;
    total.rate += (count * 1000) / (Number(after.time_ms) - Number(before.time_ms));
    total.count += count;
    total.seconds += seconds;
  }
  return { rate: total.rate, meanMs: total.count > 0 ? (total.seconds * 1000) / total.count : undefined };
}
