// Browses and searches the keys under a prefix.

import { withFields } from "../../components/form.js";
import { icon } from "../../components/icon.js";
import { badge, Card, command, emptyState, pageHeader, viewTabs, whenLoaded } from "../../components/layout.js";
import { pager, table } from "../../components/table.js";
import { showBytes, valuePreview } from "../../components/text.js";
import { call } from "../../lib/api.js";
import { fromBase64, fromText, prefixRange, toBase64, toText } from "../../lib/bytes.js";
import { count, plural, size } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { useQuery } from "../../lib/query.js";
import { link, navigate } from "../../lib/router.js";
import { useLayoutEffect, useRef } from "../../vendor/hooks.js";
import { deletePrefixButton } from "./delete.js";
import { DeletedKeys } from "./deleted.js";
import { DEFAULT_SEPARATOR, directoriesOf, keyBreadcrumbs } from "./path.js";
import { LiveTail } from "./tail.js";

const PAGE_ENTRIES = 100;
/** A page of search results makes at most this many calls, each of which examines up to 50,000 keys. */
const SEARCH_CALLS = 5;

/** @param {{params: Params}} props */
export function KeysPage({ params }) {
  const { prefix = "", separator, view } = params;
  const parent = directoriesOf(prefix.slice(0, -1), separator).at(-1);
  const range = prefixRange(prefix);
  const { mayRead, mayWrite, mayCreateIn } = usePermissions();
  const actions = html`
    ${prefix && !view && mayRead(range) && mayWrite(range) && deletePrefixButton(prefix, () => navigate("keys", { prefix: parent, separator }))}
    ${mayCreateIn(range) && html`<a class="button primary" href=${link("new-key", { prefix, separator })}>New key</a>`}`;
  const views = { Browse: undefined, Deleted: "deleted", ...(mayRead(range) && { "Live tail": "tail" }) };
  const List = view === "deleted" ? DeletedKeys : KeyList;
  const path = prefix && keyBreadcrumbs([...directoriesOf(prefix.slice(0, -1), separator), prefix], separator);
  return html`
    ${pageHeader("Keys", path || "All keys that you may read.", actions)}
    ${viewTabs("keys", { prefix, separator, view }, views)}
    ${view === "tail" ? html`<${LiveTail} range=${range} />` : html`<${List} params=${params} />`}`;
}

/** @param {Params} params */
async function loadPage({ prefix = "", separator = DEFAULT_SEPARATOR, search = "", from = "" }) {
  const request = {
    prefix: toBase64(prefix),
    separator: search ? "" : toBase64(separator),
    contains: toBase64(search),
    limit: PAGE_ENTRIES,
  };
  let page = await call("ListKeys", { ...request, from: toBase64(from) });
  let examined = Number(page.examined ?? 0);
  for (let calls = 1; calls < SEARCH_CALLS && page.next && !page.entries; calls++) {
    page = await call("ListKeys", { ...request, from: page.next });
    examined += Number(page.examined ?? 0);
  }
  return { entries: page.entries ?? [], next: fromBase64(page.next), total: page.total, examined };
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

/** @param {{params: Params, reload: () => void}} props */
function SearchBar({ params: { prefix, search = "", separator = DEFAULT_SEPARATOR }, reload }) {
  const input = useRef(/** @type {HTMLInputElement | null} */ (null));
  useLayoutEffect(() => {
    /** @param {KeyboardEvent} event */
    const focusOnSlash = (event) => {
      if (event.key !== "/" || event.target instanceof HTMLInputElement) return;
      event.preventDefault();
      input.current?.select();
    };
    addEventListener("keydown", focusOnSlash);
    return () => removeEventListener("keydown", focusOnSlash);
  }, []);
  const submit = withFields((fields) =>
    navigate("keys", {
      prefix,
      search: fromText(fields.search) || undefined,
      separator: fields.separator === DEFAULT_SEPARATOR ? undefined : fromText(fields.separator),
    }),
  );
  return html`
    <form class="toolbar" role="search" onSubmit=${submit}>
      <div class="search">
        ${icon("search")}
        <input ref=${input} type="search" name="search" defaultValue=${toText(search)}
          aria-label="Search key names" placeholder="Search key names (press /)" />
      </div>
      <label class="muted">Separator <input class="separator mono" name="separator" defaultValue=${toText(separator)} /></label>
      <button>Search</button>
      <button type="button" onClick=${reload}>Refresh</button>
    </form>`;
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
function noKeys({ search }, next) {
  if (next)
    return emptyState("search", "No match so far", html`The next page continues the search at ${showBytes(next)}.`);
  if (search)
    return emptyState("search", "No matching keys", "The search covers key names under this prefix, not values.");
  return emptyState(
    "keys",
    "No keys here",
    "Keys appear here if you may read them. To create one:",
    command("conclavectl put greeting hello"),
  );
}
