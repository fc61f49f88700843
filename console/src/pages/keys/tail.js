// Shows changes as they happen. After a pause or a broken connection, it continues at the next revision.

import { badge, Card, emptyState, notice } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { keyLink, valuePreview } from "../../components/text.js";
import { Code, hasCode, messageOf, STALE_TOKEN, watch } from "../../lib/api.js";
import { useCluster } from "../../lib/cluster.js";
import { clockTime, count, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { POLL_INTERVAL_MS, useHidden } from "../../lib/query.js";
import { useSession } from "../../lib/session.js";
import { useEffect, useMemo, useState } from "../../vendor/hooks.js";
import { logOf, MAX_ROWS } from "./event-log.js";

/** The tail reads no faster than this. The member keeps the backlog in its history. */
const MAX_BYTES_PER_MS = 8000;
/** The size of an event's JSON, apart from its key and value. */
const EVENT_OVERHEAD_BYTES = 100;
/** The tail counts as behind once it has had to wait this long for its rate limit. */
const BEHIND_MS = 100;
const RENDER_INTERVAL_MS = 250;

/**
 * @typedef {import("./event-log.js").EventLog} EventLog
 * @typedef {import("./event-log.js").Row} Row
 * @typedef {"Connecting" | "Catching up" | "Live"} Progress
 */

/**
 * Adds the changes of a range to the log until the watch fails.
 * @type {(log: EventLog, range: KeyRange, signal: AbortSignal, report: (progress: Progress) => void) => Promise<void>}
 */
async function follow(log, range, signal, report) {
  const request = { ...range, start_revision: String(log.nextRevision), progress_notify: true };
  let readyAt = 0;
  let waitedMs = 0;
  let caughtUp = 0;
  try {
    for await (const response of watch(request, signal)) {
      // The next connection asks for these changes again.
      if (signal.aborted) return;
      clearTimeout(caughtUp);
      log.add(response);

      const sizes = (response.events ?? []).map(({ kv }) => kv.key.length + (kv.value?.length ?? 0));
      const bytes = sizes.reduce((sum, size) => sum + size + EVENT_OVERHEAD_BYTES, 0);
      // Unused time is saved up for one second, so that a short burst does not wait.
      const now = performance.now();
      if (readyAt < now - BEHIND_MS) waitedMs = 0;
      readyAt = Math.max(readyAt, now - 1000) + bytes / MAX_BYTES_PER_MS;
      waitedMs += Math.max(0, readyAt - now);
      report(waitedMs > BEHIND_MS ? "Catching up" : "Live");
      if (readyAt > now) await new Promise((resolve) => setTimeout(resolve, readyAt - now));
      caughtUp = setTimeout(() => signal.aborted || report("Live"), 1000);
    }
  } finally {
    clearTimeout(caughtUp);
  }
}

/** @param {{range: KeyRange}} props */
export function LiveTail({ range }) {
  const [log] = useState(() => logOf(range));
  const [rows, setRows] = useState(log.newestFirst);
  const [paused, setPaused] = useState(log.isPaused);
  const [progress, setProgress] = useState(/** @type {Progress} */ ("Connecting"));
  const [failure, setFailure] = useState("");
  // Over HTTP/1, all tabs share six connections, so a hidden tab must not hold one.
  const hidden = useHidden();
  const isLoginExpired = Boolean(useSession()?.expired);
  // The watch of a frozen or isolated member stays open, so only polling shows an outage.
  const { overview, disconnected } = useCluster();
  const outage = disconnected ? "No response" : overview.leader ? undefined : "No leader";
  useEffect(() => {
    setProgress("Connecting");
    setRows(log.newestFirst);
    if (paused || failure || hidden || isLoginExpired) return;
    const connection = new AbortController();
    const connect = () =>
      follow(log, range, connection.signal, setProgress).catch((error) => {
        if (connection.signal.aborted) return;
        setProgress("Connecting");
        // The page's polling notices a stale token too, and asks for a login. This effect then runs again.
        if (hasCode(error, Code.unavailable) || STALE_TOKEN.test(messageOf(error)))
          setTimeout(connect, POLL_INTERVAL_MS);
        else setFailure(`${explain(error)}. ${log.prepareResume(error)}`);
      });
    connect();
    const timer = setInterval(() => setRows(log.newestFirst), RENDER_INTERVAL_MS);
    return () => {
      connection.abort();
      clearInterval(timer);
    };
  }, [paused, failure, hidden, isLoginExpired]);

  const isHalted = paused || Boolean(failure);
  const toggle = () => {
    log.isPaused = !isHalted;
    setPaused(log.isPaused);
    setFailure("");
  };
  const status = () => {
    if (failure || isLoginExpired) return badge("bad", "Stopped");
    if (paused) return badge("neutral", "Paused");
    return badge(!outage && progress === "Live" ? "good" : "warning", outage ?? progress);
  };
  const actions = html`${status()}<button onClick=${toggle}>${isHalted ? "Resume" : "Pause"}</button>`;
  const list = useMemo(() => rowTable(rows), [rows]);
  return html`<${Card} title="Changes" actions=${actions}>${failure && notice("bad", failure)}${list}<//>`;
}

/** @param {unknown} error */
const explain = (error) =>
  messageOf(error) === "Permission denied"
    ? "The tail has stopped, because you do not have the permission to read these keys"
    : messageOf(error);

/** @param {Row[]} rows */
function rowTable(rows) {
  const dropped = rows.at(-1)?.id;
  if (dropped === undefined)
    return emptyState("load", "No changes yet", `The last ${count(MAX_ROWS)} changes appear here, newest first.`);

  /** @param {Row} row */
  const event = ({ change }) => {
    if (!change) return badge("warning", "Gap");
    return change.deleted ? badge("bad", "Delete") : badge("accent", "Put");
  };
  const list = table(rows, ({ id }) => String(id), [
    { title: "Key", cell: ({ change }) => (change ? keyLink(change.key) : "Unknown") },
    { title: "Value", kind: "wide", cell: ({ change, gap }) => (change ? valuePreview(change.preview) : gap) },
    { title: "Event", cell: event },
    { title: "Revision", kind: "number", cell: ({ change }) => change?.revision },
    { title: "Received", kind: "number", cell: ({ time }) => clockTime(time) },
  ]);
  const overflow = `Only the newest ${count(MAX_ROWS)} rows are kept. The tail has dropped ${plural(dropped, "older row")}.`;
  return html`${dropped > 0 && notice("warning", overflow)}${list}`;
}
