// The timeline of one lock or service: the choice of a time, and the limits of the answer.

import { Card, notice } from "../../components/layout.js";
import { showText } from "../../components/text.js";
import { Code, call, hasCode, messageOf } from "../../lib/api.js";
import { toBase64 } from "../../lib/bytes.js";
import { useMemberClock } from "../../lib/cluster.js";
import { html } from "../../lib/html.js";
import { momentText } from "../../lib/moments.js";
import { useQuery } from "../../lib/query.js";
import { useState } from "../../vendor/hooks.js";
import { Bars } from "./bars.js";
import { DAY_MS } from "./endings.js";

const PERIODS = { "15 minutes": DAY_MS / 96, hour: DAY_MS / 24, "24 hours": DAY_MS, "7 days": 7 * DAY_MS };

/** @type {Partial<Record<string, string>>} */
const DOUBTS = {
  AMBIGUOUS: "The members' clocks disagree about this time, so every candidate is shown.",
  FUTURE: "This time is in the future, by the member's clock.",
  IN_GAP: "This time is in a gap of the records, so entries may be missing.",
  TOO_OLD: "This time is before the oldest record, so entries may be missing.",
};

/**
 * Returns the card, and the latest answer unless the user has asked about one time.
 * @type {(name: Bytes, kind: {service: boolean}) => {card: Content, recent?: Responses["Timeline"]}}
 */
export function useTimeline(name, { service }) {
  const [periodMs, setPeriod] = useState(DAY_MS);
  const [atMs, setAt] = useState(0);
  const now = useMemberClock();
  const load = () =>
    call("Timeline", { name: toBase64(name), service, ...(atMs ? { at_ms: atMs } : { since_ms: now() - periodMs }) });
  const { data, error } = useQuery(`${periodMs} ${atMs} ${name}`, load, { poll: "gently" });

  /** @param {{currentTarget: HTMLSelectElement}} event */
  const choosePeriod = (event) => setPeriod(Number(event.currentTarget.value));
  /** @param {{currentTarget: HTMLInputElement}} event */
  const chooseTime = (event) => setAt(Date.parse(event.currentTarget.value) || 0);
  const controls = html`
    <select aria-label="Period" disabled=${atMs !== 0} onChange=${choosePeriod}>
      ${Object.entries(PERIODS).map(([text, ms]) => html`<option value=${ms} selected=${ms === periodMs}>Last ${text}</option>`)}
    </select>
    <label class="muted">or at <input type="datetime-local" step="1" onChange=${chooseTime} /></label>`;
  const doubt = DOUBTS[data?.at?.outcome ?? ""];
  const none = `No ${service ? "instance" : "holder"} is recorded ${atMs ? "at this time" : "in this period"}.`;
  const card = html`
    <${Card} title="Timeline" actions=${(data || error === undefined || atMs !== 0) && controls}>
      ${error !== undefined && html`<p class="padded muted">${explain(error)}</p>`}
      ${!data && error === undefined && html`<p class="padded muted" aria-busy="true">Loading…</p>`}
      ${doubt && notice("warning", doubt)}
      ${data && !data.spans && html`<p class="padded muted">${none}</p>`}
      ${data && html`<${Bars} timeline=${data} periodMs=${atMs ? Infinity : periodMs} atMs=${atMs} />${completeness(data)}`}
    <//>`;
  return { card, recent: atMs ? undefined : data };
}

/** @param {unknown} error */
function explain(error) {
  if (hasCode(error, Code.permissionDenied)) return "The timeline needs the permission to read all keys of this name.";
  if (hasCode(error, Code.notFound)) return "The member that responded runs an older release, which has no timeline.";
  return showText(messageOf(error));
}

/** @param {Responses["Timeline"]} timeline */
const completeness = ({ complete_since, gaps, truncated }) => html`
  <footer class="muted">
    <span>
      Complete since ${complete_since ? momentText(complete_since) : "the cluster was created"}${gaps && ", apart from the gaps"}.
      ${truncated && " There are too many entries, so the earliest are left out. Choose a time to see them."}
    </span>
    <span>Times are in ${Intl.DateTimeFormat().resolvedOptions().timeZone}.</span>
  </footer>`;
