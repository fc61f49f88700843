// Lists the deleted keys under a prefix that can still be restored.

import { icon } from "../../components/icon.js";
import { Card, emptyState, notice, whenLoaded } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { showBytes } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64, toBase64 } from "../../lib/bytes.js";
import { plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { loadMoments, momentText } from "../../lib/moments.js";
import { usePermissions } from "../../lib/permissions.js";
import { useQuery } from "../../lib/query.js";
import { link } from "../../lib/router.js";
import { directoriesOf } from "./path.js";
import { matchesSearch, noMatchSoFar, SearchBar, searchAfterPrefix } from "./search.js";
import { chooseScope, undoAdvice } from "./undo.js";

const PAGE_ENTRIES = 100;
const LATEST_ENTRIES = 5;
/** A page makes at most this many calls, each of which examines up to 10,000 keys. */
const MAX_CALLS = 10;

/** @typedef {{key: Bytes, revision: Int64}} Deletion */

/** @type {(params: Params, latest: boolean) => Promise<{deletions: Deletion[], next: Bytes}>} */
async function list({ prefix = "", search = "", from = "" }, latest) {
  const request = { prefix: toBase64(prefix), contains: toBase64(searchAfterPrefix(prefix, search)), latest };
  /** @type {Deletion[]} */
  const deletions = [];
  let next = from;
  for (let calls = 0; calls < MAX_CALLS && (latest || deletions.length < PAGE_ENTRIES); calls++) {
    const page = await call("ListDeletions", { ...request, from: toBase64(next) });
    const found = (page.deletions ?? []).map(({ key, revision }) => ({ key: fromBase64(key), revision }));
    deletions.push(...found.filter(({ key }) => matchesSearch(key, prefix, search)));
    next = fromBase64(page.next);
    if (!next) break;
  }
  return { deletions, next };
}

/**
 * @param {Params} params
 * @param {(range: KeyRange) => boolean} mayRevert
 */
async function loadPage(params, mayRevert) {
  const { deletions, next } = await list(params, false);
  if (deletions.length === 0) return { deletions, next };

  const revision = largestDeletion(deletions);
  const keys = deletions.filter((deletion) => deletion.revision === revision).map(({ key }) => key);
  // Other pages may have more keys of this deletion, probably in the same directory. A search asks only for its matches.
  const isPart = !params.search && Boolean(next || params.from);
  /** @param {Bytes} shared */
  const widen = (shared) => (isPart ? directoriesOf(shared, params.separator).at(-1) : undefined);
  const scope = await chooseScope(keys, revision, widen, mayRevert);

  // The list is ordered by name, so a long one may hide the latest deletion.
  const latest = isPart && !params.from ? await list(params, true) : undefined;
  latest?.deletions.sort((a, b) => Number(BigInt(b.revision) - BigInt(a.revision))).splice(LATEST_ENTRIES);
  const moments = await loadMoments([...deletions, ...(latest?.deletions ?? [])].map(({ revision }) => revision));
  return { deletions, next, moments, latest, undo: scope && { scope, revision, listed: keys.length } };
}

/**
 * Returns the revision that deleted the most keys, or the latest of several. The latest deletion of all is usually
 * routine, such as the release of a lock.
 * @param {Deletion[]} deletions
 */
function largestDeletion(deletions) {
  /** @type {Map<Int64, number>} */
  const counts = new Map();
  for (const { revision } of deletions) counts.set(revision, (counts.get(revision) ?? 0) + 1);
  const ranked = [...counts].sort(([a, countA], [b, countB]) => countB - countA || Number(BigInt(b) - BigInt(a)));
  return ranked[0][0];
}

/** @param {{params: Params}} props */
export function DeletedKeys({ params }) {
  const { search, from } = params;
  const { mayRead, mayWrite } = usePermissions();
  const query = useQuery(JSON.stringify(params), () => loadPage(params, (range) => mayRead(range) && mayWrite(range)));
  /** @param {Bytes} next */
  const nothing = (next) => {
    if (search && next) return noMatchSoFar(next);
    const title = search ? "No matching deleted keys" : "No deleted keys";
    const hint = "A deleted key that you may read is listed until its deletion is compacted.";
    return emptyState("keys", next || from ? `${title} on this page` : title, hint);
  };
  /** @param {Awaited<ReturnType<typeof loadPage>>} page */
  const show = ({ deletions, next, moments, undo }) => {
    if (!moments) return [nothing(next), pager("keys", params, next)];
    return [
      undo && undoNotice(undo.scope, undo.revision, undo.listed),
      deletionTable(deletions, moments, params),
      pager("keys", params, next, "Open a key to see its last value, or to restore only that key."),
    ];
  };
  const { latest, moments } = query.data ?? {};
  const title = `Latest deletions${latest?.next ? " among the first 100,000 names" : ""}`;
  return html`
    ${latest && moments && html`<${Card} title=${title}>${deletionTable(latest.deletions, moments, params)}<//>`}
    <${Card} key="list"><${SearchBar} params=${params} reload=${query.reload} />${whenLoaded(query, show)}<//>`;
}

/** @type {(scope: {prefix: Bytes, isKey?: boolean, keys: number}, revision: Int64, listed: number) => Content} */
function undoNotice(scope, revision, listed) {
  const extent =
    scope.keys > listed
      ? `${plural(scope.keys, "key")}, of which this page lists ${listed}`
      : plural(listed, "listed key");
  const text = `The largest deletion on this page was at revision ${revision}. The command below covers ${extent}.`;
  return notice("neutral", html`${text} ${undoAdvice(scope, revision)}`);
}

/** @type {(deletions: Deletion[], moments: Map<Int64 | undefined, Moment>, params: Params) => Content} */
function deletionTable(deletions, moments, { prefix = "", separator }) {
  /** @param {Deletion} deletion */
  const name = ({ key }) =>
    html`<a class="entry mono" href=${link("key", { key, separator })}>${icon("file")}${showBytes(key.slice(prefix.length) || key)}</a>`;
  return table(deletions, ({ key }) => key, [
    { title: "Name", cell: name },
    { title: "Time", kind: "wide", cell: ({ revision }) => moments.has(revision) && momentText(moments.get(revision)) },
    { title: "Deleted at revision", kind: "number", cell: ({ revision }) => revision },
  ]);
}
