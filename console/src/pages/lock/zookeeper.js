// The locks of ZooKeeper's clients. Only their recipe knows which entries hold a lock, so these tables name the first.

import { badge, Card, errorNotice, notice } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { showText, valuePreview } from "../../components/text.js";
import { Code, call, hasCode } from "../../lib/api.js";
import { fromBase64, fromText, toText } from "../../lib/bytes.js";
import { useCluster } from "../../lib/cluster.js";
import { count, dateTime, hexId, size } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { useQuery } from "../../lib/query.js";
import { link } from "../../lib/router.js";
import { childPath } from "../znodes/shared.js";
import { lockLink } from "./cells.js";

const PAGE_LOCKS = 50;
const RECIPE_NOTE = "The clients' recipe decides how many entries of a queue proceed.";

/** @typedef {Responses["ListZnodeLocks"]} Listing */

/**
 * Returns the card for the lock or the locks at `name`, or for all locks. `mayHaveLocks` is false once the page may say
 * that it has found none.
 * @type {(page: string, params: Params, name?: Bytes) => {card: Content, mayHaveLocks: boolean}}
 */
export function useZnodeLocks(page, params, name) {
  const { info, overview } = useCluster();
  const path = name === undefined ? "" : toText(name.replace(/(?<=.)\/$/, ""));
  const couldBeZnode = name === undefined || Boolean(path?.startsWith("/"));
  const after = toText(params.znode ?? "");
  const load = () => (couldBeZnode && overview.root ? loadPage(path, after) : Promise.resolve({}));
  const { data, error } = useQuery(`znode locks ${overview.root} ${path} ${after}`, load, { poll: "gently" });

  if (!couldBeZnode) return { card: null, mayHaveLocks: false };
  if (!overview.root) {
    const text = "The locks of ZooKeeper's clients are not shown, because they need the root role.";
    return { card: info.serves_zookeeper && notice("accent", text), mayHaveLocks: false };
  }
  if (!data) return { card: failureNotice(error), mayHaveLocks: error === undefined };
  return { card: [failureNotice(error), content(data, path, page, params)], mayHaveLocks: hasContent(data, params) };
}

/** @type {(path?: string, after?: string) => Promise<Listing>} */
const loadPage = (path, after) =>
  call("ListZnodeLocks", { path, after, limit: PAGE_LOCKS }).catch((error) => {
    // A lock of keys can have a name that no znode can have.
    if (hasCode(error, Code.invalidArgument)) return {};
    throw error;
  });

/** @param {unknown} error */
const failureNotice = (error) =>
  hasCode(error, Code.notFound)
    ? notice("warning", "The member that responded runs an older release, which does not list ZooKeeper's locks.")
    : errorNotice(error);

/** @type {(listing: Listing, params: Params) => boolean} */
const hasContent = ({ locks, next, exists, incomplete }, params) =>
  Boolean(locks || next || exists || incomplete || params.znode);

/** @type {(listing: Listing, path: string | undefined, page: string, params: Params) => Content} */
function content(listing, path, page, params) {
  if (!hasContent(listing, params)) return null;
  const { locks, next, exists, incomplete } = listing;
  const browse =
    exists && html`<a class="button" href=${link("znodes", { path: fromText(path ?? "") })}>Show znode</a>`;
  const named = locks?.find((lock) => lock.path === path);
  if (named) return html`<${Card} title="ZooKeeper queue" actions=${browse}>${queueTable(named)}<//>`;

  const none =
    next || params.znode || incomplete
      ? "No locks on this page."
      : "No client is queued. The znode exists, and a recipe without a queue, such as ShedLock, may be using it.";
  return html`
    ${incomplete && notice("warning", "This list is cut, because there are too many ephemeral znodes. Open a missing lock by its path.")}
    <${Card} title=${path && locks ? "ZooKeeper locks below this path" : "ZooKeeper locks"} actions=${browse}>
      ${locks ? lockTable(locks) : html`<p class="padded muted">${none}</p>`}
      <footer>
        <span class="muted">${RECIPE_NOTE}</span>
        <div class="actions">
          ${params.znode && html`<a class="button" href=${link(page, { ...params, znode: undefined })}>First page</a>`}
          ${next && html`<a class="button" href=${link(page, { ...params, znode: fromText(next) })}>Next page</a>`}
        </div>
      </footer>
    <//>`;
}

/** @param {ZnodeLock[]} locks */
const lockTable = (locks) =>
  table(locks, (lock) => lock.path, [
    { title: "Path", cell: ({ path }) => lockLink(fromText(path)) },
    { title: "First entry", kind: "wide", cell: ({ path, queue }) => (queue ? entryCell(path, queue[0]) : "Not read") },
    { title: "Queued since", kind: "wide", cell: ({ queue }) => queue && dateTime(queue[0].created_unix_ms) },
    { title: "Queued", kind: "number", cell: (lock) => (lock.truncated ? "at least " : "") + count(lock.length) },
  ]);

/** @param {ZnodeLock} lock */
function queueTable({ path, queue, length }) {
  if (!queue) {
    const text = `The znode has too many children to find the first. At least ${count(length)} are queued.`;
    return html`<p class="padded muted">${text}</p>`;
  }
  const rows = table(queue, (entry) => entry.name, [
    {
      title: "Position",
      cell: (_, index) => html`<span class="position">${index + 1}</span>${index === 0 && badge("accent", "First")}`,
    },
    { title: "Value and znode", kind: "wide", cell: (entry) => entryCell(path, entry) },
    { title: "Session", cell: ({ session }) => html`<span class="mono">0x${hexId(session)}</span>` },
    { title: "Queued since", kind: "wide", cell: (entry) => dateTime(entry.created_unix_ms) },
  ]);
  return html`${rows}<footer class="muted">Showing ${queue.length} of ${count(length)}. ${RECIPE_NOTE}</footer>`;
}

/** @type {(parent: string, entry: ZnodeQueueEntry) => Content} */
const entryCell = (parent, { name, preview, data_size }) => html`
  <div class="fitted">${preview ? valuePreview(fromBase64(preview)) : data_size && size(data_size)}</div>
  <a class="mono" href=${link("znodes", { path: childPath(fromText(parent), name) })}>${showText(name)}</a>`;
