// Browses and searches the keys under a prefix.

import { icon } from "../../components/icon.js";
import { badge, Card, command, emptyState, notice, pageHeader, viewTabs, whenLoaded } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { showBytes, valuePreview } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64, prefixRange, toBase64 } from "../../lib/bytes.js";
import { count, plural, size } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { useQuery } from "../../lib/query.js";
import { link, navigate } from "../../lib/router.js";
import { deletePrefixButton } from "./delete.js";
import { DeletedKeys } from "./deleted.js";
import { DEFAULT_SEPARATOR, directoriesOf, keyBreadcrumbs } from "./path.js";
import { matchesSearch, noMatchSoFar, SearchBar, searchAfterPrefix } from "./search.js";
import { LiveTail } from "./tail.js";
import { undoAdvice } from "./undo.js";

const PAGE_ENTRIES = 100;
/** A page of search results makes at most this many calls, each of which examines up to 50,000 keys. */
const SEARCH_CALLS = 5;

/** @param {{params: Params}} props */
export function KeysPage({ params }) {
  const { prefix = "", separator, view } = params;
  const parent = directoriesOf(prefix.slice(0, -1), separator).at(-1);
  const range = prefixRange(prefix);
  const { mayRead, mayWrite, mayCreateIn } = usePermissions();
  /** @param {Int64} [revision] */
  const showDeletion = (revision) =>
    navigate(
      "keys",
      revision ? { prefix: parent, separator, deleted: prefix, revision } : { prefix, separator, view: "deleted" },
    );
  const actions = html`
    ${prefix && !view && mayRead(range) && mayWrite(range) && deletePrefixButton(prefix, showDeletion)}
    ${mayCreateIn(range) && html`<a class="button primary" href=${link("new-key", { prefix, separator })}>New key</a>`}`;
  const views = { Browse: undefined, Deleted: "deleted", ...(mayRead(range) && { "Live tail": "tail" }) };
  const List = view === "deleted" ? DeletedKeys : KeyList;
  const path = prefix && keyBreadcrumbs([...directoriesOf(prefix.slice(0, -1), separator), prefix], separator);
  return html`
    ${pageHeader("Keys", path || "All keys that you may read.", actions)}
    ${deletionNotice(params)}
    ${keyDeletionNotice(params)}
    ${viewTabs("keys", { prefix, separator, view }, views)}
    ${view === "tail" ? html`<${LiveTail} range=${range} />` : html`<${List} params=${params} />`}`;
}

/** @param {Params} params */
const deletionNotice = ({ deleted, revision = "" }) =>
  deleted &&
  /^\d+$/.test(revision) &&
  notice(
    "accent",
    html`The prefix <code>${showBytes(deleted)}</code> was deleted. ${undoAdvice({ prefix: deleted }, revision)}`,
  );

/** @param {Params} params */
const keyDeletionNotice = ({ deleted_key: key, separator }) =>
  key &&
  notice(
    "accent",
    html`The key <code>${showBytes(key)}</code> was deleted. <a href=${link("key", { key, separator })}>Restore it</a>`,
  );

/** @param {Params} params */
async function loadPage({ prefix = "", separator = DEFAULT_SEPARATOR, search = "", from = "" }) {
  const request = {
    prefix: toBase64(prefix),
    separator: search ? "" : toBase64(separator),
    contains: toBase64(searchAfterPrefix(prefix, search)),
    limit: PAGE_ENTRIES,
  };
  /** @param {Responses["ListKeys"]} page */
  const matches = ({ entries = [] }) => entries.filter(({ key }) => matchesSearch(fromBase64(key), prefix, search));
  let page = await call("ListKeys", { ...request, from: toBase64(from) });
  let examined = Number(page.examined ?? 0);
  for (let calls = 1; calls < SEARCH_CALLS && page.next && matches(page).length === 0; calls++) {
    page = await call("ListKeys", { ...request, from: page.next });
    examined += Number(page.examined ?? 0);
  }
  return { entries: matches(page), next: fromBase64(page.next), total: page.total, examined };
}

/** @param {{params: Params}} props */
function KeyList({ params }) {
  const query = useQuery(JSON.stringify(params), () => loadPage(params));
  return html`
    <${Card}>
      <${SearchBar} params=${params} reload=${query.reload} />
      ${whenLoaded(query, ({ entries, next, total, examined }) => {
        const summary = params.search
          ? `${count(entries.length)} found. This page searched ${count(examined)} of ${plural(total, "key")}.`
          : plural(total, "key");
        return [
          entries.length > 0 ? keyTable(entries, params) : noKeys(params, next),
          pager("keys", params, next, summary),
        ];
      })}
    <//>`;
}

/** @type {(entries: KeyEntry[], params: Params) => Content} */
function keyTable(entries, { prefix = "", separator }) {
  /** @param {KeyEntry} entry */
  const name = (entry) => {
    const key = fromBase64(entry.key);
    const href = entry.descendants ? link("keys", { prefix: key, separator }) : link("key", { key, separator });
    return html`
      <a class="entry mono" href=${href}>
        ${icon(entry.descendants ? "directory" : "file")}${showBytes(key.slice(prefix.length) || key)}
      </a>`;
  };
  const rows = table(entries, (entry) => entry.key, [
    { title: "Name", cell: name },
    { title: "Value", kind: "optional", cell: (entry) => valuePreview(fromBase64(entry.preview)) },
    {
      title: "Revision",
      kind: "optional",
      cell: (entry) => html`${entry.mod_revision} ${entry.lease && badge("neutral", "Leased")}`,
    },
    {
      title: "Size",
      kind: "number",
      cell: (entry) => (entry.descendants ? plural(entry.descendants, "key") : size(entry.value_size)),
    },
  ]);
  return html`<div class="listing">${rows}</div>`;
}

/** @type {(params: Params, next: Bytes) => Content} */
function noKeys({ search, from }, next) {
  if (next) return noMatchSoFar(next);
  const title = from ? "No more matching keys" : "No matching keys";
  if (search) return emptyState("search", title, "The search covers key names under this prefix, not values.");
  return emptyState(
    "keys",
    "No keys here",
    "Keys appear here if you may read them. To create one:",
    command("conclavectl put greeting hello"),
  );
}
