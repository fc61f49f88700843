// Waits in the queue of a lock, which `conclavectl lock` shares. The oldest key under `NAME/` holds the lock.

import { once } from "node:events";
import { BlockedError, ignore } from "./errors.js";
import { GRANT, PUT, RANGE, REVOKE, SORT_ASCENDING, SORT_BY_CREATION } from "./etcd.js";
import { renew, repeat, TTL_SECONDS } from "./renewal.js";

/**
 * @import { Term } from "../index.d.ts"
 * @import { Client } from "./client.js"
 * @import { KeyValue } from "./etcd.js"
 */

/**
 * Joins the queue of the lock `name`, and waits until it is first. Throws if it loses its place.
 *
 * @param {Client} client
 * @param {string} name
 * @param {string} value
 * @param {AbortSignal} stop Aborts the term's signal, but the lock is kept until it is released.
 * @returns {Promise<{ term: Term, checkDeadline: () => void, release: () => Promise<void> }>}
 */
export async function acquire(client, name, value, stop) {
  const asked = performance.now();
  const { ID: lease } = await client.call(GRANT, { TTL: TTL_SECONDS });
  const key = `${name}/${BigInt(lease).toString(16)}`;

  const ended = new AbortController();
  const { signal } = ended;
  const end = (/** @type {string} */ reason) => ended.abort(new Error(reason));
  const onStop = () => end("it was asked to stop");
  const onDeadline = () => end("no member has confirmed the lock in time");
  const renewLease = async () => (await renew(client, lease)) || end("its lease has ended");
  stop.addEventListener("abort", onStop);
  if (stop.aborted) onStop();

  const renewals = repeat(renewLease, onDeadline, asked);
  const cleanups = [() => stop.removeEventListener("abort", onStop), renewals.stop];
  async function release() {
    for (const cleanup of cleanups) cleanup();
    await client.call(REVOKE, { ID: lease }).catch(ignore);
  }

  const first = new AbortController();
  // Until the first read, this sets no limit on revisions.
  let token = "0";
  async function readQueue() {
    const order = { sort_order: SORT_ASCENDING, sort_target: SORT_BY_CREATION };
    const { kvs } = await client.call(RANGE, { ...keysOf(name), ...order, max_create_revision: token });
    const position = kvs.findIndex((entry) => entry.key.equals(Buffer.from(key)));
    if (position < 0) return end("its key was deleted");

    token = kvs[position].create_revision;
    const obstacle = kvs.slice(0, position).find((entry) => !isLockKey(name, entry));
    if (obstacle) ended.abort(new BlockedError(name, String(obstacle.key)));
    else if (position === 0) first.abort();
  }

  try {
    signal.throwIfAborted();
    await client.call(PUT, { key: Buffer.from(key), value: Buffer.from(value), lease });
    await readQueue();
    signal.throwIfAborted();

    cleanups.push(followQueue(client, name, readQueue, onDeadline));
    if (!first.signal.aborted) await once(first.signal, "abort", { signal });
    return { term: { key, lease, token, signal }, checkDeadline: renewals.checkDeadline, release };
  } catch (error) {
    const reason = signal.reason ?? error;
    await release();
    throw reason;
  }
}

/**
 * Calls `read` after each deletion in the queue. It also repeats it, which covers a watch that has failed or is silent.
 *
 * @param {Client} client
 * @param {string} name
 * @param {() => Promise<void>} read
 * @param {() => void} onDeadline
 * @returns {() => void} A function that ends this.
 */
function followQueue(client, name, read, onDeadline) {
  /** @type {"unwatched" | "watched" | "ended"} */
  let state = "unwatched";
  let endWatch = () => {};

  function ensureWatch() {
    if (state !== "unwatched") return;
    const onEnd = () => {
      if (state === "watched") state = "unwatched";
    };
    endWatch = client.watchDeletions(keysOf(name), () => read().catch(ignore), onEnd);
    state = "watched";
  }

  ensureWatch();
  // After a read, the client has a member that responds and a valid token.
  const reads = repeat(() => read().then(ensureWatch), onDeadline);
  return () => {
    state = "ended";
    reads.stop();
    endWatch();
  };
}

/** Returns the range of the keys under `name/`. The character after the slash is 0. */
const keysOf = (/** @type {string} */ name) => ({ key: Buffer.from(`${name}/`), range_end: Buffer.from(`${name}0`) });

/**
 * A lock key names its own lease in a segment after the lock's name: in hexadecimal, or in decimal as `etcd3` does.
 *
 * @param {string} name
 * @param {KeyValue} entry
 */
function isLockKey(name, { key, lease }) {
  const id = BigInt(lease);
  const forms = [id.toString(16), BigInt.asUintN(64, id).toString(16), id.toString()];
  const segments = String(key).slice(name.length).toLowerCase().split("/");
  return id !== 0n && segments.some((segment) => forms.includes(segment.replace(/^0+/, "")));
}
