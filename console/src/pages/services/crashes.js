// Explains a service's present state from its timeline.

import { notice } from "../../components/layout.js";
import { showText } from "../../components/text.js";
import { duration } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { momentText } from "../../lib/moments.js";
import { endingText, RECENT_MS } from "../timeline/endings.js";

/** A killed supervisor leaves a closed connection. */
const CRASHES = ["PROGRAM_EXITED", "PROGRAM_KILLED", "CONNECTION_CLOSED"];
const MIN_CRASHES_OF_LOOP = 3;
const MAX_NOTICES = 3;

/**
 * Between its crashes, such an instance is listed as passing.
 * @param {Responses["Timeline"]} [timeline]
 */
export function crashLoopNotices({ spans = [], now_ms } = {}) {
  const crashes = spans.filter(
    ({ end, ending }) =>
      CRASHES.includes(ending?.cause ?? "") && Number(now_ms) - Number(end?.member_time_ms ?? end?.time_ms) < RECENT_MS,
  );
  const loops = [...Map.groupBy(crashes, ({ id = "" }) => id)].filter(([, own]) => own.length >= MIN_CRASHES_OF_LOOP);
  return loops
    .slice(0, MAX_NOTICES)
    .map(([id, own]) =>
      notice(
        "bad",
        html`<strong>Crash loop:</strong> <code>${showText(id)}</code> has ended ${own.length} times in the last ${duration(RECENT_MS)}. ${endingText(own.at(-1)?.ending)}.`,
      ),
    );
}

/**
 * The store has no results of a plain record's check, so only the timeline knows why the record was withdrawn.
 * @type {(instance: ServiceInstance, timeline?: Responses["Timeline"]) => Content}
 */
export function withdrawal({ id, health, managed, absence }, timeline) {
  if (health !== "CRITICAL" || managed || absence) return null;
  const { end, ending } = timeline?.spans?.findLast((span) => span.id === id) ?? {};
  return (
    ending?.cause === "FAILED_CHECK" &&
    html`<div class="muted small">${endingText(ending)}, at ${momentText(end)}</div>`
  );
}
