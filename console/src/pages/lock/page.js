// One lock, with its holders and waiters.

import { badge, breadcrumbs, Card, emptyState, notice, pageHeader, whenLoaded } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { showBytes } from "../../components/text.js";
import { toBase64 } from "../../lib/bytes.js";
import { count, duration, plural } from "../../lib/format.js";
import { html } from "../../lib/html.js";
import { usePermissions } from "../../lib/permissions.js";
import { useCall } from "../../lib/query.js";
import { link } from "../../lib/router.js";
import { useState } from "../../vendor/hooks.js";
import { isLockKey, owner, since } from "./cells.js";
import { consulCard } from "./consul.js";
import { consulRelease, queueRelease, ReleaseDialog } from "./release.js";

/** @typedef {import("./release.js").Release} Release */

/** @param {{params: Params}} props */
export function LockPage({ params }) {
  const { name = "", consul = "" } = params;
  const query = useCall("ListLocks", { prefix: toBase64(`${name}/`), consul_from: toBase64(consul) }, { poll: true });
  const { mayWrite } = usePermissions();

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
    return [(lock || !consulLocks) && html`<${Card} title="Queue">${queueTable(lock, releaseButton)}<//>`, consulLocks];
  };
  const keys = query.data?.locks && html`<a class="button" href=${link("keys", { prefix: `${name}/` })}>Show keys</a>`;
  return html`
    ${pageHeader(showBytes(name || "/"), breadcrumbs([{ label: "All locks and elections", href: link("locks") }]), keys)}
    ${hasReleased && notice("good", "The lock was released. Its former holder may still be working.")}
    ${whenLoaded(query, content)}
    ${chosen && html`<${ReleaseDialog} release=${chosen} onReleased=${onReleased} onClose=${() => choose(undefined)} />`}`;
}

/**
 * @param {LockEntry | undefined} lock
 * @param {(release: Release) => Content} releaseButton
 */
function queueTable(lock, releaseButton) {
  if (!lock) {
    const hint =
      "The lock is free, or you may not read its keys. The locks of ZooKeeper's clients are among the znodes.";
    return emptyState("locks", "No holder found", hint);
  }
  if (!lock.queue)
    return emptyState("locks", "The queue is too long to show", `It has at least ${plural(lock.length, "key")}.`);

  /**
   * An entry behind the holders can hold a lock whose name is below this one's.
   * @type {(entry: QueueEntry, index: number) => boolean}
   */
  const holds = (entry, index) => index < Number(lock.holders) || Boolean(entry.client?.holds);
  /** @type {(entry: QueueEntry, index: number) => Content} */
  const state = (entry, index) => {
    if (!isLockKey(entry.key)) return badge("warning", "Other key");
    if (holds(entry, index)) return badge("good", "Holder");
    const isUndecided = index < Number(lock.holders) + Number(lock.undecided ?? 0);
    return badge("neutral", isUndecided ? "Waiting, or has a permit" : "Waiting");
  };
  const ownMode = Number(lock.holders) > 1 && !lock.queue[0].shared ? "Semaphore" : "Exclusive";
  const rows = table(lock.queue, (entry) => entry.key.key, [
    {
      title: "Position",
      cell: (entry, index) => html`<span class="position">${index + 1}</span>${state(entry, index)}`,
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
      cell: (entry, index) => holds(entry, index) && isLockKey(entry.key) && releaseButton(queueRelease(entry)),
    },
  ]);
  return html`
    ${rows}
    <footer class="muted">
      Showing ${lock.queue.length} of ${count(lock.length)}.
      ${lock.undecided && " If this is a semaphore with N permits, the first N hold it."}
      ${lock.queue.some((entry) => !entry.client) && " Only connected Conclave clients report their process and time."}
    </footer>`;
}
