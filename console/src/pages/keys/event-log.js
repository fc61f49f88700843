// The rows of a live tail, and the revision at which it continues. Every change is listed, counted as dropped, or
// covered by a gap.

import { ApiError, Code } from "../../lib/api.js";
import { fromBase64 } from "../../lib/bytes.js";
import { getSession } from "../../lib/session.js";

export const MAX_ROWS = 1000;
const MAX_KEPT_LOGS = 8;
/** A multiple of 4, so that the shortened text is still base64. */
const PREVIEW_BASE64_LENGTH = 160;

/**
 * @typedef {{deleted: boolean, key: Bytes, preview: Bytes, revision: Int64}} Change
 * @typedef {{id: number, time: number, change?: Change, gap?: string}} Row
 */

export class EventLog {
  /** @type {Row[]} */
  newestFirst = [];
  rowsAdded = 0;
  /** 0 starts at the current revision. */
  nextRevision = 0n;
  clusterId = "";
  isPaused = false;

  /** @param {WatchResponse} response */
  add({ header, created, canceled, cancel_reason, compact_revision, events = [] }) {
    // A restored cluster may use the same revisions for other changes.
    const previousClusterId = this.clusterId;
    this.clusterId = header?.cluster_id ?? previousClusterId;
    if (previousClusterId && previousClusterId !== this.clusterId)
      throw new Error("Another cluster, such as a restored one, now responds at this address");
    if (compact_revision) {
      // The member cannot tell whether the range changed in the part that it no longer has.
      const revisions = `from revision ${this.nextRevision} to just before ${compact_revision}`;
      this.append([{ gap: `The history ${revisions} was compacted, so changes may be missing.` }]);
      this.nextRevision = BigInt(compact_revision);
      // The tail reconnects by itself after this code.
      throw new ApiError(Code.unavailable, "The watch's position was compacted");
    }
    if (canceled) throw new ApiError(Code.unknown, cancel_reason ?? "The member cancelled the watch");

    if (created && this.nextRevision === 0n) this.nextRevision = BigInt(header.revision) + 1n;
    // A progress notification says that all changes up to its revision have been sent.
    const isProgress = !created && events.length === 0;
    if (isProgress && BigInt(header.revision) >= this.nextRevision) this.nextRevision = BigInt(header.revision) + 1n;

    const rows = events.map(({ type, kv }) => {
      this.nextRevision = BigInt(kv.mod_revision) + 1n;
      const preview = fromBase64(kv.value?.slice(0, PREVIEW_BASE64_LENGTH));
      return { change: { deleted: type === "DELETE", key: fromBase64(kv.key), preview, revision: kv.mod_revision } };
    });
    if (rows.length > 0) this.append(rows);
  }

  /** @param {{change?: Change, gap?: string}[]} rows */
  append(rows) {
    const time = Date.now();
    const added = rows.map((row) => ({ ...row, id: this.rowsAdded++, time }));
    this.newestFirst = added.reverse().concat(this.newestFirst).slice(0, MAX_ROWS);
  }

  skipToCurrentRevision() {
    if (this.nextRevision > 0n) this.append([{ gap: `Changes from revision ${this.nextRevision} on were skipped.` }]);
    this.nextRevision = 0n;
  }

  /**
   * Chooses where to continue after a failed watch, and returns a sentence that tells the user.
   * @param {unknown} error
   */
  prepareResume(error) {
    if (error instanceof ApiError) return "Resuming continues where the tail stopped.";
    // The same revision would stop the tail again.
    this.skipToCurrentRevision();
    return "Resuming skips to the current revision.";
  }
}

/**
 * The most recently opened log is last.
 * @type {Map<string, EventLog>}
 */
const keptLogs = new Map();

/**
 * Returns the user's log of a range. It outlives the page, so that the user can open a key and come back.
 * @param {KeyRange} range
 */
export function logOf(range) {
  const id = JSON.stringify([getSession()?.user, range]);
  const log = keptLogs.get(id) ?? new EventLog();
  keptLogs.delete(id);
  keptLogs.set(id, log);
  if (keptLogs.size > MAX_KEPT_LOGS) keptLogs.delete([...keptLogs.keys()][0]);
  return log;
}
