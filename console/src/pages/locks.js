// Locks, semaphores and elections, which all store a queue of keys.

import { withFields } from "../components/form.js";
import { icon } from "../components/icon.js";
import { badge, breadcrumbs, Card, command, emptyState, pageHeader, whenLoaded } from "../components/layout.js";
import { pager, table } from "../components/table.js";
import { keyLink, leaseLink, showBytes, valuePreview } from "../components/text.js";
import { fromBase64, fromText, toBase64 } from "../lib/bytes.js";
import { count, dateTime, duration, plural } from "../lib/format.js";
import { html } from "../lib/html.js";
import { useCall } from "../lib/query.js";
import { link, navigate } from "../lib/router.js";

/** @param {{params: Params}} props */
export function LocksPage({ params }) {
  const query = useCall("ListLocks", { from: params.from, consul_from: toBase64(params.consul ?? "") }, { poll: true });
  const open = withFields(({ name }) => navigate("lock", { name: fromText(name) }));
  return html`
    ${pageHeader("Locks and elections", "The oldest entry of a queue holds the lock, or leads the election.")}
    <${Card}>
      <form class="toolbar" onSubmit=${open}>
        <div class="search">${icon("search")}<input name="name" required aria-label="Lock name" placeholder="Lock name" /></div>
        <button>Open</button>
      </form>
      ${whenLoaded(query, ({ locks, next, consul_locks }) => [
        locks ? lockTable(locks) : !consul_locks && noLocks(Boolean(next || params.from)),
        pager("locks", params, next),
      ])}
    <//>
    ${query.data && consulCard(query.data, params)}`;
}

/**
 * @param {Responses["ListLocks"]} page
 * @param {Params} params
 */
function consulCard({ consul_locks: locks, consul_next: next }, params) {
  if (!locks && !next && !params.consul) return null;
  /** @param {ConsulLock} lock */
  const holder = ({ name, node, session, user }) => html`
    <div>${name ? showText(name) : "Unnamed"} <span class="muted">on</span> ${showText(node)}</div>
    <div class="muted small">${showText(session)}${user && html`, user ${showText(user)}`}</div>`;
  const rows = table(locks ?? [], (lock) => lock.key, [
    {
      title: "Key",
      cell: ({ key }) => html`<span class="entry mono">${icon("locks")}${showBytes(fromBase64(key))}</span>`,
    },
    { title: "Session", kind: "wide", cell: holder },
    { title: "Lease", cell: ({ lease }) => lease && leaseLink(lease) },
    { title: "Lock index", kind: "number", cell: (lock) => lock.lock_index ?? "0" },
    { title: "Expires in", kind: "number", cell: (lock) => (lock.lease ? duration(lock.remaining_ms) : "No TTL") },
  ]);
  return html`
    <${Card} title="Consul locks">
      ${rows}
      <footer>
        <span class="muted">Consul's clients keep no queue. Each contender for a semaphore holds a key of its own.</span>
        <div class="actions">
          ${params.consul && html`<a class="button" href=${link("locks", { ...params, consul: undefined })}>First page</a>`}
          ${next && html`<a class="button" href=${link("locks", { ...params, consul: fromBase64(next) })}>Next page</a>`}
        </div>
      </footer>
    <//>`;
}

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

/** Shows a client's own text, with control characters escaped. */
const showText = (text = "") => (text ? showBytes(fromText(text)) : "unknown");

/** @param {LockClient} client */
const clientProcess = ({ program, host, pid, user }) => html`
  <div>${showText(program)} <span class="muted">on</span> ${showText(host)}</div>
  <div class="muted small">Process ${pid ?? "unknown"}${user && html`, user ${showText(user)}`}</div>`;

/** @param {QueueEntry} entry */
function owner({ key, client }) {
  if (!key.lease)
    return html`The key ${keyLink(fromBase64(key.key))} has no lease, and blocks the lock until it is deleted`;
  return html`${client && clientProcess(client)}${key.preview && html`<div class="fitted">${valuePreview(fromBase64(key.preview))}</div>`}${leaseLink(key.lease)}`;
}

/** @param {LockClient} [client] */
const since = (client) =>
  client
    ? html`
      <div>${dateTime(client.since_unix_ms)}</div>
      <div class="muted small">for ${duration(Math.max(0, Date.now() - Number(client.since_unix_ms)))}</div>`
    : html`<span class="muted">unknown</span>`;

/** @param {LockEntry[]} locks */
function lockTable(locks) {
  /** @param {LockEntry} lock */
  const title = (lock) => {
    const name = fromBase64(lock.prefix).slice(0, -1);
    return html`
      <a class="entry mono" href=${link("lock", { name })}>${icon("locks")}${showBytes(name || "/")}</a>
      ${lock.queue?.[0].shared && badge("neutral", `Shared by ${count(lock.holders)}`)}`;
  };
  return table(locks, (lock) => lock.prefix, [
    { title: "Name", cell: title },
    { title: "Holder and lease", kind: "wide", cell: ({ queue }) => (queue ? owner(queue[0]) : "Not read") },
    { title: "Held since", kind: "number", cell: ({ queue }) => since(queue?.[0].client) },
    { title: "Fencing token", kind: "number", cell: ({ queue }) => queue?.[0].key.create_revision },
    {
      title: "Waiting",
      kind: "number",
      cell: (lock) => (lock.truncated ? "unknown" : count(Number(lock.length) - Number(lock.holders))),
    },
    { title: "Expires in", kind: "number", cell: ({ queue }) => duration(queue?.[0].remaining_ms) },
  ]);
}

/** @param {{params: Params}} props */
export function LockPage({ params: { name = "" } }) {
  const query = useCall("ListLocks", { prefix: toBase64(`${name}/`) }, { poll: true });
  const keys = html`<a class="button" href=${link("keys", { prefix: `${name}/` })}>Show keys</a>`;
  return html`
    ${pageHeader(showBytes(name || "/"), breadcrumbs([{ label: "All locks and elections", href: link("locks") }]), keys)}
    <${Card} title="Queue">${whenLoaded(query, ({ locks }) => queueTable(locks?.[0]))}<//>`;
}

/** @param {LockEntry} [lock] */
function queueTable(lock) {
  if (!lock) return emptyState("locks", "No holder found", "The lock is free, or you may not read its keys.");
  if (!lock.queue)
    return emptyState("locks", "The queue is too long to show", `It has at least ${plural(lock.length, "key")}.`);
  const rows = table(lock.queue, (entry) => entry.key.key, [
    {
      title: "Position",
      cell: (_, index) =>
        html`<span class="position">${index + 1}</span>${index < Number(lock.holders) ? badge("good", "Holder") : badge("neutral", "Waiting")}`,
    },
    { title: "Client and lease", kind: "wide", cell: owner },
    { title: "Since", kind: "number", cell: (entry) => since(entry.client) },
    { title: "Mode", cell: (entry) => (entry.shared ? "Shared" : "Exclusive") },
    { title: "Fencing token", kind: "number", cell: (entry) => entry.key.create_revision },
    { title: "Expires in", kind: "number", cell: (entry) => duration(entry.remaining_ms) },
  ]);
  return html`
    ${rows}
    <footer class="muted">
      Showing ${lock.queue.length} of ${count(lock.length)}. If this is a semaphore with N permits, the first N hold it.
      ${lock.queue.some((entry) => !entry.client) && " Only connected Conclave clients report their process and time."}
    </footer>`;
}
