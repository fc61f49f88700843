// Lists the deleted keys under a prefix that can still be restored.

import { icon } from "../../components/icon.js";
import { Card, emptyState, notice, whenLoaded } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { showBytes } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64, toBase64 } from "../../lib/bytes.js";
import { html } from "../../lib/html.js";
import { useQuery } from "../../lib/query.js";
import { link } from "../../lib/router.js";
import { matchesSearch, noMatchSoFar, SearchBar } from "./search.js";
import { undoAdvice } from "./undo.js";

const PAGE_ENTRIES = 100;
/** A page makes at most this many calls, each of which returns up to 100 keys. */
const MAX_CALLS = 100;

/** @typedef {{key: Bytes, revision: Int64}} Deletion */

/** @param {Params} params */
async function loadPage({ prefix = "", search = "", from = "" }) {
  /** @type {Deletion[]} */
  const deletions = [];
  let next = from;
  for (let calls = 0; calls < MAX_CALLS && deletions.length < PAGE_ENTRIES; calls++) {
    const page = await call("ListDeletions", { prefix: toBase64(prefix), from: toBase64(next) });
    const found = (page.deletions ?? []).map(({ key, revision }) => ({ key: fromBase64(key), revision }));
    deletions.push(...found.filter(({ key }) => matchesSearch(key, prefix, search)));
    next = fromBase64(page.next);
    // A call that is not full has examined many existing keys, which is too slow to repeat unasked.
    if (!next || (!search && found.length < PAGE_ENTRIES)) break;
  }
  return { deletions, next };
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
  const { prefix = "", separator, search, from } = params;
  const query = useQuery(JSON.stringify(params), () => loadPage(params));
  /** @param {Deletion} deletion */
  const name = ({ key }) =>
    html`<a class="entry mono" href=${link("key", { key, separator })}>${icon("file")}${showBytes(key.slice(prefix.length) || key)}</a>`;
  /** @param {Bytes} next */
  const nothing = (next) => {
    if (search && next) return noMatchSoFar(next);
    const title = search ? "No matching deleted keys" : "No deleted keys";
    const hint = "A deleted key that you may read is listed until its deletion is compacted.";
    return emptyState("keys", next || from ? `${title} on this page` : title, hint);
  };
  /** @param {{deletions: Deletion[], next: Bytes}} page */
  const show = ({ deletions, next }) => {
    if (deletions.length === 0) return [nothing(next), pager("keys", params, next)];
    const largest = largestDeletion(deletions);
    return [
      notice(
        "neutral",
        html`The largest deletion on this page was at revision ${largest}. ${undoAdvice(prefix, largest)}`,
      ),
      table(deletions, ({ key }) => key, [
        { title: "Name", cell: name },
        { title: "Deleted at revision", kind: "number", cell: ({ revision }) => revision },
      ]),
      pager("keys", params, next, "Open a key to see its last value, or to restore only that key."),
    ];
  };
  return html`<${Card}><${SearchBar} params=${params} reload=${query.reload} />${whenLoaded(query, show)}<//>`;
}
