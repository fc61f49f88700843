// The times of revisions, which come from the member's journal.

import { call } from "./api.js";
import { dateTime } from "./format.js";

/**
 * Returns the revisions whose times are known. A page works without them, so a failure is not reported.
 * @param {Int64[]} revisions
 */
export async function loadMoments(revisions) {
  const { moments = [] } = await call("RevisionTimes", { revisions }).catch(() => ({ moments: [] }));
  return new Map(moments.filter((moment) => moment.time_ms).map((moment) => [moment.revision, moment]));
}

/**
 * If two clocks disagree, either can be the wrong one, so this names both.
 * @param {Moment} [moment]
 */
export function momentText({ revision, time_ms, member_time_ms } = {}) {
  const time = time_ms ? dateTime(time_ms) : `an unknown time${revision ? ` (revision ${revision})` : ""}`;
  return member_time_ms ? `${time} (${dateTime(member_time_ms)} by this member's clock)` : time;
}
