// Locks, semaphores and elections, which all store a queue of keys.

import { withFields } from "../components/form.js";
import { icon } from "../components/icon.js";
import { badge, Card, command, emptyState, notice, pageHeader, whenLoaded } from "../components/layout.js";
import { pager, table } from "../components/table.js";
import { leaseLink } from "../components/text.js";
import { call } from "../lib/api.js";
import { fromBase64, fromText, toBase64 } from "../lib/bytes.js";
import { count, duration } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useQuery } from "../lib/query.js";
import { navigate } from "../lib/router.js";
import { lockLink, owner, since } from "./lock/cells.js";
import { consulCard } from "./lock/consul.js";
import { useZnodeLocks } from "./lock/zookeeper.js";
import { endingsCard, useEndings } from "./timeline/endings.js";

const PAGE_LOCKS = 50;
/** A page makes at most this many calls to get past leases that have no locks. */
const MAX_CALLS = 10;

/** @param {Params} params */
async function loadPage({ from, consul = "" }) {
  let page = await call("ListLocks", { from, consul_from: toBase64(consul) });
  for (let calls = 1; calls < MAX_CALLS && page.next && (page.locks?.length ?? 0) < PAGE_LOCKS; calls++) {
    const { locks = [], cut_leases = [], next } = await call("ListLocks", { from: page.next });
    // A lock is found through the lease of each of its waiters.
    const all = new Map([...(page.locks ?? []), ...locks].map((lock) => [lock.prefix, lock]));
    page = { ...page, next, locks: [...all.values()], cut_leases: [...(page.cut_leases ?? []), ...cut_leases] };
  }
  return page;
}

/** @param {{params: Params}} props */
export function LocksPage({ params }) {
  const query = useQuery("locks", () => loadPage(params), { poll: "gently" });
  const endings = useEndings({ service: false });
  const znodeLocks = useZnodeLocks("locks", params);
  const open = withFields(({ name }) => navigate("lock", { name: fromText(name) }));
  return html`
    ${pageHeader("Locks and elections", "The oldest key of a queue holds the lock, or leads the election.")}
    ${query.data?.cut_leases?.map(cutNotice)}
    <${Card}>
      <form class="toolbar" onSubmit=${open}>
        <div class="search">${icon("search")}<input name="name" required aria-label="Lock name" placeholder="Lock name" /></div>
        <button>Open</button>
      </form>
      ${whenLoaded(query, ({ locks, next, consul_locks, cut_leases }) => [
        locks?.length
          ? lockTable(locks)
          : !consul_locks && !znodeLocks.mayHaveLocks && noLocks(Boolean(next || params.from || cut_leases?.length)),
        pager("locks", params, next),
      ])}
    <//>
    ${query.data && consulCard(query.data, "locks", params)}
    ${znodeLocks.card}
    ${endingsCard(endings, "Locks that were given up or lost", lockLink)}`;
}

/** @param {Int64} lease */
const cutNotice = (lease) =>
  notice(
    "warning",
    html`This list is cut, because lease ${leaseLink(lease)} has too many keys or locks. Open a missing lock by name.`,
  );

/** @param {boolean} isPartial */
const noLocks = (isPartial) =>
  isPartial
    ? emptyState(
        "locks",
        "No locks on this page",
        "Each page examines a part of the leases. You can also open a lock by name.",
      )
    : emptyState(
        "locks",
        "No locks to show",
        "Locks and elections whose keys you may read appear here while a client holds them:",
        command("conclavectl lock deploy"),
      );

/** @param {LockEntry} lock */
const title = ({ prefix, holders, queue }) => html`
  ${lockLink(fromBase64(prefix).slice(0, -1))}
  ${queue?.[0].shared ? badge("neutral", `Shared by ${count(holders)}`) : Number(holders) > 1 && badge("neutral", `${count(holders)} holders`)}`;

/** @param {LockEntry} lock */
const waiting = ({ truncated, undecided, length, holders }) =>
  truncated ? "unknown" : (undecided ? "at most " : "") + count(Number(length) - Number(holders));

/** @param {LockEntry[]} locks */
const lockTable = (locks) =>
  table(locks, (lock) => lock.prefix, [
    { title: "Name", cell: title },
    { title: "First holder and lease", kind: "wide", cell: ({ queue }) => (queue ? owner(queue[0]) : "Not read") },
    { title: "Held since", kind: "wide", cell: ({ queue }) => since(queue?.[0].client) },
    { title: "Fencing token", kind: "number", cell: ({ queue }) => queue?.[0].key.create_revision },
    { title: "Waiting", kind: "number", cell: waiting },
    { title: "Expires in", kind: "number", cell: ({ queue }) => duration(queue?.[0].remaining_ms) },
  ]);
