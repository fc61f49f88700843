// Searches the registry's lists by text and health.

import { withFields } from "../../components/form.js";
import { icon } from "../../components/icon.js";
import { emptyState, notice } from "../../components/layout.js";
import { fromText, toText } from "../../lib/bytes.js";
import { useCluster } from "../../lib/cluster.js";
import { capitalize } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { navigate } from "../../lib/router.js";

const PAGE_ROWS = 50;
/** A page of results examines up to this many calls' worth of rows. */
const SEARCH_CALLS = 10;
const SEARCH_CALL_ROWS = 250;

/** @type {Record<InstanceState, Tone>} */
export const TONES = {
  PASSING: "good",
  WARNING: "warning",
  STARTING: "accent",
  CRITICAL: "bad",
  MAINTENANCE: "neutral",
};

/** @param {Params} params */
export const isFiltered = ({ search, health }) => Boolean(search || health);

/**
 * Loads a page of the rows that match the filter in `params`.
 * @template Row
 * @param {Params} params
 * @param {(request: object) => Promise<{rows?: Row[], next?: string}>} list
 * @param {(row: Row) => {texts: string[], states: InstanceState[]}} describe
 */
export async function loadMatches(params, list, describe) {
  const search = toText(params.search ?? "")?.toLowerCase() ?? "";
  /** @param {Row} row */
  const matches = (row) => {
    const { texts, states } = describe(row);
    const hasHealth = !params.health || states.some((state) => state.toLowerCase() === params.health);
    return hasHealth && texts.some((text) => text.toLowerCase().includes(search));
  };

  const limit = isFiltered(params) ? SEARCH_CALL_ROWS : PAGE_ROWS;
  const rows = [];
  let next = toText(params.from ?? "");
  for (let calls = 0; calls < SEARCH_CALLS && rows.length < PAGE_ROWS; calls++) {
    const page = await list({ limit, page_token: next, serializable: true });
    rows.push(...(page.rows ?? []).filter(matches));
    next = page.next;
    if (!next) break;
  }
  return { rows, next: fromText(next ?? "") };
}

/** @type {(page: string, params: Params, label: string) => Content} */
export function filterBar(page, { name, search = "", health }, label) {
  const submit = withFields((fields) =>
    navigate(page, { name, search: fromText(fields.search.trim()) || undefined, health: fields.health || undefined }),
  );
  /** @param {{currentTarget: HTMLSelectElement}} event */
  const apply = (event) => event.currentTarget.form?.requestSubmit();
  const states = Object.keys(TONES).map((state) => state.toLowerCase());
  return html`
    <form class="toolbar" role="search" onSubmit=${submit}>
      <div class="search">
        ${icon("search")}
        <input type="search" name="search" defaultValue=${toText(search)} aria-label=${label} placeholder=${label} />
      </div>
      <select name="health" aria-label="Health" onChange=${apply}>
        <option value="">Any health</option>
        ${states.map((state) => html`<option value=${state} selected=${state === health}>${capitalize(state)}</option>`)}
      </select>
      <button>Search</button>
    </form>`;
}

/** @param {Bytes} next */
export const noMatch = (next) =>
  next
    ? emptyState("search", "No match so far", "The next page continues the search.")
    : emptyState("search", "No match", "Change the search text or the health filter.");

/** The lists show the serving member's own copy, which a leader keeps current. */
export const StaleNotice = () =>
  !useCluster().overview.leader &&
  notice("warning", "This member has no leader, so the health below is the last that it knew and may be out of date.");
