// Runs a function on one machine at a time, in the same queue as `conclavectl lock`.

import { once } from "node:events";
import { setTimeout } from "node:timers/promises";
import { acquireMarker } from "./marker.js";
import { ignore, inTime, renew, repeat, TTL_SECONDS } from "./renewal.js";

/**
 * @typedef {object} Term One period of holding a lock.
 * @property {string} key
 * @property {string} lease
 * @property {string} token The fencing token, which is the revision that created the key.
 * @property {AbortSignal} signal Is aborted when the work must stop.
 * @property {() => Promise<void>} release
 */

/**
 * Runs `work` whenever this process holds the lock `name`, and stands by again after a loss. Ends when `stop` is
 * aborted, or when `work` returns or throws although its signal was not aborted.
 *
 * @param {import("etcd3").Etcd3} client
 * @param {string} name
 * @param {string} value What others see of this candidate, such as its address.
 * @param {(term: Term) => Promise<void>} work
 * @param {AbortSignal} stop
 */
export async function lead(client, name, value, work, stop = new AbortController().signal) {
  while (!stop.aborted) {
    const term = await acquire(client, name, value, stop).catch((error) => {
      if (!stop.aborted) console.error(`cannot wait for ${name}: ${error.message}`);
    });
    if (!term) {
      await setTimeout(1_000, undefined, { signal: stop }).catch(ignore);
      continue;
    }

    const releaseMarker = await acquireMarker(client, name, term.signal);
    try {
      term.signal.throwIfAborted();
      await work(term);
      if (!term.signal.aborted) return;
    } catch (error) {
      if (!term.signal.aborted) throw error;
    } finally {
      await releaseMarker();
      await term.release();
    }
    if (!stop.aborted) console.error(`lost ${name}: ${term.signal.reason.message}`);
  }
}

/**
 * Joins the queue of the lock `name`, and waits until it is first. Throws if it loses its place.
 *
 * @param {import("etcd3").Etcd3} client
 * @param {string} name
 * @param {string} value
 * @param {AbortSignal} stop Aborts the term's signal, but the lock is kept until it is released.
 * @returns {Promise<Term>}
 */
export async function acquire(client, name, value, stop = new AbortController().signal) {
  const asked = performance.now();
  const { ID: lease } = await inTime(client.leaseClient.leaseGrant({ TTL: TTL_SECONDS }));
  const key = `${name}/${BigInt(lease).toString(16)}`;

  const ended = new AbortController();
  const { signal } = ended;
  const end = (/** @type {string} */ reason) => ended.abort(new Error(reason));
  const onStop = () => end("it was asked to stop");
  const onDeadline = () => end("no member has confirmed the lock in time");
  const renewLease = async () => (await renew(client, lease)) || end("its lease has ended");
  stop.addEventListener("abort", onStop);
  if (stop.aborted) onStop();

  const cleanups = [() => stop.removeEventListener("abort", onStop), repeat(renewLease, onDeadline, asked)];
  async function release() {
    for (const cleanup of cleanups) cleanup();
    await inTime(client.leaseClient.leaseRevoke({ ID: lease })).catch(ignore);
  }

  const first = new AbortController();
  let token = "";
  async function readQueue() {
    const { kvs } = await client.getAll().prefix(`${name}/`).sort("Create", "Ascend").exec();
    const own = kvs.find((entry) => String(entry.key) === key);
    token ||= own?.create_revision ?? "";
    if (own?.create_revision !== token) end("its key was deleted");
    else if (own === kvs[0]) first.abort();
  }

  try {
    await inTime(client.put(key).value(value).lease(lease).exec());
    // The watch reports a deletion at once. The repeated read covers a watch that has failed or is silent.
    const watcher = client.watch().prefix(`${name}/`).only("delete").watcher();
    for (const event of ["connected", "data"]) watcher.on(event, () => readQueue().catch(ignore));
    watcher.on("error", ignore);
    cleanups.push(() => watcher.cancel().catch(ignore), repeat(readQueue, onDeadline));

    await once(first.signal, "abort", { signal });
    return { key, lease, token, signal, release };
  } catch (error) {
    await release();
    throw signal.reason ?? error;
  }
}
