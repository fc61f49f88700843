// One lock, with its holders and waiters.

import { badge, breadcrumbs, Card, emptyState, notice, pageHeader, whenLoaded } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { showBytes } from "../../components/text.js";
import { fromBase64, toBase64 } from "../../lib/bytes.js";
import { count, duration, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { useCall } from "../../lib/query.js";
import { link } from "../../lib/router.js";
import { useState } from "../../vendor/hooks.js";
import { useTimeline } from "../timeline/card.js";
import { isLockKey, lockLink, lockNameOf, owner, since } from "./cells.js";
import { consulCard } from "./consul.js";
import { useHandover } from "./handover.js";
import { consulRelease, queueRelease, ReleaseDialog } from "./release.js";
import { useZnodeLocks } from "./zookeeper.js";

/** @typedef {import("./release.js").Release} Release */

/** @param {{params: Params}} props */
export function LockPage({ params }) {
  const { name = "", consul = "" } = params;
  const query = useCall("ListLocks", { prefix: toBase64(`${name}/`), consul_from: toBase64(consul) }, { poll: true });
  const timeline = useTimeline(name, { service: false });
  const znodeLocks = useZnodeLocks("lock", params, name);
  const { mayWrite } = usePermissions();
  const handover = useHandover(name, query.invalidate);

  // The dialog keeps the holder for which it was opened, even if the lock changes hands.
  const [chosen, choose] = useState(/** @type {Release | undefined} */ (undefined));
  const [hasReleased, setHasReleased] = useState(false);
  /** @param {Release} [release] */
  const open = (release) => {
    setHasReleased(false);
    choose(release);
  };
  const onReleased = () => {
    choose(undefined);
    setHasReleased(true);
    query.invalidate();
  };
  /** @param {Release} release */
  const releaseButton = (release) =>
    release.keys.every((key) => mayWrite({ key })) &&
    html`<button class="danger" onClick=${() => open(release)}>Release</button>`;

  /** @param {Responses["ListLocks"]} response */
  const content = (response) => {
    const lock = response.locks?.[0];
    const consulLocks = consulCard(response, "lock", params, [
      { title: "", kind: "action", cell: (held) => releaseButton(consulRelease(held)) },
    ]);
    const isUnknown = !lock && !consulLocks && !znodeLocks.mayHaveLocks;
    return [
      isUnknown && spellingHint(name),
      (lock || isUnknown) &&
        html`<${Card} title="Queue" actions=${handover.button(lock)}>${queueTable(lock, releaseButton)}<//>`,
      lock && nestedLocksCard(lock),
      consulLocks,
    ];
  };
  // The timeline does not record ZooKeeper's locks, and must not say that such a lock had no holder.
  const isOnlyZnode = znodeLocks.mayHaveLocks && !query.data?.locks && !timeline.recent?.spans;
  const keys = query.data?.locks && html`<a class="button" href=${link("keys", { prefix: `${name}/` })}>Show keys</a>`;
  return html`
    ${pageHeader(showBytes(name || "/"), breadcrumbs([{ label: "All locks and elections", href: link("locks") }]), keys)}
    ${hasReleased && notice("good", "The lock was released. Its former holder may still be working.")}
    ${handover.view}
    ${whenLoaded(query, content)}
    ${znodeLocks.card}
    ${!isOnlyZnode && timeline.card}
    ${chosen && html`<${ReleaseDialog} release=${chosen} onReleased=${onReleased} onClose=${() => choose(undefined)} />`}`;
}

/** @param {Bytes} name */
function spellingHint(name) {
  const usual = name.replace(/^[ \t]+|[ \t/]+$/g, "");
  const other = html`<a href=${link("lock", { name: usual })}>${showBytes(usual)}</a>`;
  const text = html`A final slash or an outer space is part of a lock's name. Did you mean ${other}?`;
  return usual && usual !== name && notice("accent", text);
}

/**
 * Returns the name of the lock below this one that an entry belongs to, if any.
 * @type {(lock: LockEntry, entry: QueueEntry) => Bytes | undefined}
 */
function nestedName(lock, { key }) {
  const prefix = fromBase64(lock.prefix);
  const name = lockNameOf(key, prefix);
  return `${name}/` === prefix ? undefined : name;
}

/** @param {LockEntry} lock */
function nestedLocksCard(lock) {
  const names = [...new Set(lock.queue?.flatMap((entry) => nestedName(lock, entry) ?? []))].sort();
  if (names.length === 0) return null;
  return html`
    <${Card} title="Locks below this name">
      <ul class="rows">${names.map((name) => html`<li key=${name}>${lockLink(name)}</li>`)}</ul>
      <footer class="muted">Their keys are in this lock's queue too, so a client that asks for this lock waits for them.</footer>
    <//>`;
}

/**
 * @param {LockEntry | undefined} lock
 * @param {(release: Release) => Content} releaseButton
 */
function queueTable(lock, releaseButton) {
  if (!lock) return emptyState("locks", "No holder found", "The lock is free, or you may not read it.");
  if (!lock.queue)
    return emptyState("locks", "The queue is too long to show", `It has at least ${plural(lock.length, "key")}.`);

  const own = lock.queue.map((entry, index) => ({ ...entry, index })).filter((entry) => !nestedName(lock, entry));
  if (own.length === 0) return html`<p class="padded muted">No client holds a lock with exactly this name.</p>`;

  /** @param {(typeof own)[number]} entry */
  const holds = ({ index, client }) => index < Number(lock.holders) || Boolean(client?.holds);
  /** @param {(typeof own)[number]} entry */
  const state = (entry) => {
    if (!isLockKey(entry.key)) return badge("warning", "Other key");
    if (holds(entry)) return badge("good", "Holder");
    const isUndecided = entry.index < Number(lock.holders) + Number(lock.undecided ?? 0);
    return badge("neutral", isUndecided ? "Waiting, or has a permit" : "Waiting");
  };
  const ownMode = Number(lock.holders) > 1 && !lock.queue[0].shared ? "Semaphore" : "Exclusive";
  const rows = table(own, (entry) => entry.key.key, [
    {
      title: "Position",
      cell: (entry) => html`<span class="position">${entry.index + 1}</span>${state(entry)}`,
    },
    { title: "Client and lease", kind: "wide", cell: owner },
    { title: "Since", kind: "wide", cell: (entry) => since(entry.client) },
    { title: "Mode", cell: (entry) => (entry.shared ? "Shared" : ownMode) },
    { title: "Fencing token", kind: "number", cell: (entry) => entry.key.create_revision },
    {
      title: "Expires in",
      kind: "number",
      cell: (entry) => (entry.key.lease ? duration(entry.remaining_ms) : "Never"),
    },
    {
      title: "",
      kind: "action",
      cell: (entry) => holds(entry) && isLockKey(entry.key) && releaseButton(queueRelease(entry)),
    },
  ]);
  return html`
    ${rows}
    <footer class="muted">
      Showing ${own.length} of ${count(lock.length)}.
      ${lock.undecided && " If this is a semaphore with N permits, the first N hold it."}
      ${own.some((entry) => !entry.client) && " Only connected Conclave clients report their process and time."}
    </footer>`;
}
