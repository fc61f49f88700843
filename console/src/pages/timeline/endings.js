// How holders and instances ended, and the list of the names that have lost one lately.

import { Card } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { showText } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64 } from "../../lib/bytes.js";
import { useMemberClock } from "../../lib/cluster.js";
import { capitalize, count } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { momentText } from "../../lib/moments.js";
import { useQuery } from "../../lib/query.js";

export const DAY_MS = 86_400_000;
/** An ending is news for this long. */
export const RECENT_MS = 5 * 60_000;
const LISTED_NAMES = 20;

/** @type {(ending?: Ending) => Tone} */
export function endingTone({ cause } = {}) {
  if (!cause || ["RELEASED", "HANDED_OVER"].includes(cause)) return "neutral";
  return ["PROGRAM_EXITED", "DELETED", "RESTORE"].includes(cause) ? "warning" : "bad";
}

/** @param {Ending} [ending] */
export const endingText = ({ cause, text = "unknown" } = {}) => showText(cause ? capitalize(text) : `Cause ${text}`);

/**
 * Returns the locks or services with an ending in the last day, latest first. A member without a journal has none.
 * @param {{service: boolean}} kind
 */
export function useEndings({ service }) {
  const now = useMemberClock();
  const { data } = useQuery("endings", () => call("ListTimelines", { since_ms: now() - DAY_MS }), { poll: "gently" });
  const names = (data?.names ?? []).filter((name) => Boolean(name.service) === service);
  return names.sort((a, b) => Number(b.last_end?.revision) - Number(a.last_end?.revision));
}

/** @type {(names: TimelineName[], title: string, linkTo: (name: Bytes) => Content) => Content} */
export function endingsCard(names, title, linkTo) {
  if (names.length === 0) return null;

  /** @param {TimelineName} name */
  const last = ({ last_end, last_ending }) => html`
    <div class="cause ${endingTone(last_ending)}">${endingText(last_ending)}</div>
    <div class="muted small">${momentText(last_end)}</div>`;
  const rows = table(names.slice(0, LISTED_NAMES), ({ name }) => name ?? "", [
    { title: "Name", cell: ({ name }) => linkTo(fromBase64(name)) },
    { title: "Latest", kind: "wide", cell: last },
    { title: "Endings", kind: "number", cell: ({ endings }) => count(endings) },
    { title: "Abnormal", kind: "number", cell: ({ abnormal_endings }) => count(abnormal_endings) },
  ]);
  return html`
    <${Card} title="${title} in the last 24 hours">
      ${rows}
      <footer class="muted">
        A normal end within a minute of the start is not counted.
        ${names.length > LISTED_NAMES && ` These are the latest ${LISTED_NAMES} names. Find another by typing it above.`}
      </footer>
    <//>`;
}
