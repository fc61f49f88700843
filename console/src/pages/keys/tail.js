// Shows changes as they happen. After a pause or a broken connection, it continues at the next revision.

import { badge, Card, emptyState, notice } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { keyLink, valuePreview } from "../../components/text.js";
import { ApiError, Code, hasCode, messageOf, STALE_TOKEN, watch } from "../../lib/api.js";
import { fromBase64 } from "../../lib/bytes.js";
import { clockTime, count } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { POLL_INTERVAL_MS } from "../../lib/query.js";
import { useSession } from "../../lib/session.js";
import { useEffect, useState } from "../../vendor/hooks.js";

const MAX_EVENTS = 1000;
/** The tail stops if the member sends more than this in one second. */
const MAX_BYTES_PER_SECOND = 8 << 20;
/** The size of an event's JSON, apart from its key and value. */
const EVENT_OVERHEAD_BYTES = 100;
/** A multiple of 4, so that the shortened text is still base64. */
const PREVIEW_BASE64_LENGTH = 160;
const RENDER_INTERVAL_MS = 250;

/** @typedef {{id: number, time: number, deleted: boolean, key: Bytes, preview: Bytes, revision: Int64}} TailEvent */

/** The member no longer has the history before `revision`. It cannot tell whether the range changed in that part. */
class CompactedError extends Error {
  /** @param {Int64} revision */
  constructor(revision) {
    super(`The history before revision ${revision} was compacted, so changes may be missing`);
    this.revision = revision;
  }
}

/** The latest events of a range, and the position from which to continue. */
class EventLog {
  /** @type {TailEvent[]} */
  newestFirst = [];
  received = 0;
  /** 0 starts at the current revision. */
  nextRevision = 0n;
  rate = { since: 0, bytes: 0 };

  /** @param {WatchResponse} response */
  add({ header, created, canceled, cancel_reason, compact_revision, events = [] }) {
    if (compact_revision) throw new CompactedError(compact_revision);
    if (canceled) throw new ApiError(Code.unknown, cancel_reason ?? "The member cancelled the watch");
    if (created && this.nextRevision === 0n) this.nextRevision = BigInt(header.revision) + 1n;
    // A progress notification says that all changes up to its revision have been sent.
    const isProgress = !created && events.length === 0;
    if (isProgress && BigInt(header.revision) >= this.nextRevision) this.nextRevision = BigInt(header.revision) + 1n;

    const time = Date.now();
    if (time - this.rate.since > 1000) this.rate = { since: time, bytes: 0 };
    const added = events.map(({ type, kv }) => {
      this.nextRevision = BigInt(kv.mod_revision) + 1n;
      this.rate.bytes += EVENT_OVERHEAD_BYTES + kv.key.length + (kv.value?.length ?? 0);
      const preview = fromBase64(kv.value?.slice(0, PREVIEW_BASE64_LENGTH));
      return {
        id: this.received++,
        time,
        deleted: type === "DELETE",
        key: fromBase64(kv.key),
        preview,
        revision: kv.mod_revision,
      };
    });
    this.newestFirst = added.reverse().concat(this.newestFirst).slice(0, MAX_EVENTS);
    if (this.rate.bytes > MAX_BYTES_PER_SECOND)
      throw new Error("Changes arrive too fast to show; choose a longer prefix");
  }

  /**
   * Chooses where to continue after a failed watch, and returns a sentence that tells the user.
   * @param {unknown} error
   */
  prepareResume(error) {
    if (error instanceof ApiError) return "Resuming continues where the tail stopped.";
    if (error instanceof CompactedError) {
      this.nextRevision = BigInt(error.revision);
      return "Resuming continues at that revision.";
    }
    // There was too much to show, and the same changes would stop the tail again.
    this.nextRevision = 0n;
    return "Resuming skips to the current revision.";
  }
}

/** @param {{range: KeyRange}} props */
export function LiveTail({ range }) {
  const [log] = useState(() => new EventLog());
  const [events, setEvents] = useState(log.newestFirst);
  const [paused, setPaused] = useState(false);
  const [live, setLive] = useState(false);
  const [failure, setFailure] = useState("");
  // Over HTTP/1, all tabs share six connections, so a hidden tab must not hold one.
  const hidden = useHidden();
  const isLoginExpired = Boolean(useSession()?.expired);
  useEffect(() => {
    setLive(false);
    if (paused || hidden || isLoginExpired) return;
    const connection = new AbortController();
    const follow = async () => {
      try {
        const request = { ...range, start_revision: String(log.nextRevision), progress_notify: true };
        for await (const response of watch(request, connection.signal)) {
          log.add(response);
          setLive(true);
        }
      } catch (error) {
        if (connection.signal.aborted) return;
        setLive(false);
        // The page's polling notices a stale token too, and asks for a login. This effect then runs again.
        if (hasCode(error, Code.unavailable) || STALE_TOKEN.test(messageOf(error))) {
          setTimeout(follow, POLL_INTERVAL_MS);
          return;
        }
        setFailure(`${messageOf(error)}. ${log.prepareResume(error)}`);
        setPaused(true);
      }
    };
    setFailure("");
    follow();
    const timer = setInterval(() => setEvents(log.newestFirst), RENDER_INTERVAL_MS);
    return () => {
      connection.abort();
      clearInterval(timer);
    };
  }, [paused, hidden, isLoginExpired]);
  const actions = html`
    ${paused ? badge("neutral", "Paused") : live ? badge("good", "Live") : badge("warning", "Connecting")}
    <button onClick=${() => setPaused(!paused)}>${paused ? "Resume" : "Pause"}</button>`;
  return html`<${Card} title="Changes" actions=${actions}>${failure && notice("bad", failure)}${eventTable(events)}<//>`;
}

function useHidden() {
  const [hidden, setHidden] = useState(document.hidden);
  useEffect(() => {
    const update = () => setHidden(document.hidden);
    document.addEventListener("visibilitychange", update);
    return () => document.removeEventListener("visibilitychange", update);
  }, []);
  return hidden;
}

/** @param {TailEvent[]} events */
function eventTable(events) {
  if (events.length === 0)
    return emptyState("load", "No changes yet", `The last ${count(MAX_EVENTS)} changes appear here, newest first.`);
  return table(events, (event) => String(event.id), [
    { title: "Key", cell: (event) => keyLink(event.key) },
    { title: "Value", kind: "wide", cell: (event) => valuePreview(event.preview) },
    { title: "Event", cell: (event) => (event.deleted ? badge("bad", "Delete") : badge("accent", "Put")) },
    { title: "Revision", kind: "number", cell: (event) => event.revision },
    { title: "Received", kind: "number", cell: (event) => clockTime(event.time) },
  ]);
}
