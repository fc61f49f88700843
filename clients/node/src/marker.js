// Keeps a leader from starting while its predecessor still stops, as after an operator has deleted the lock's key.
// Like `conclavectl lock`, a leader holds a *run marker* while it works: a lease whose ID is a hash of the lock's name.

import { hash } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import { hasDetails, ignore, LEASE_EXISTS } from "./errors.js";
import { GRANT, REVOKE, TIME_TO_LIVE } from "./etcd.js";
import { renew, repeat, TTL_SECONDS } from "./renewal.js";

const POLL_MS = 100;

/**
 * Waits for the previous work to end, for at most one TTL. Returns a function that lets the next work start.
 *
 * @param {import("./client.js").Client} client
 * @param {string} name
 * @param {AbortSignal} signal Ends the wait.
 * @returns {Promise<() => Promise<void>>}
 */
export async function acquireMarker(client, name, signal) {
  const ID = String(BigInt(`0x7fff${hash("sha256", name).slice(0, 12)}`));
  let isOwned = false;
  let isReleased = false;

  async function refresh() {
    if (isOwned) isOwned = await renew(client, ID);
    if (isOwned || isReleased) return;
    try {
      await client.call(GRANT, { ID, TTL: 2 * TTL_SECONDS });
      isOwned = true;
    } catch (error) {
      if (!hasDetails(error, LEASE_EXISTS)) throw error;
      // An owner that has not renewed the marker for a TTL has stopped.
      const { TTL, grantedTTL } = await client.call(TIME_TO_LIVE, { ID });
      if (Number(grantedTTL) - Number(TTL) > TTL_SECONDS) await client.call(REVOKE, { ID });
    }
  }

  const limit = performance.now() + TTL_SECONDS * 1_000;
  while (!isOwned && !signal.aborted && performance.now() < limit) {
    await refresh().catch(ignore);
    if (!isOwned) await setTimeout(POLL_MS);
  }

  // After the deadline, a lease with this ID may be the successor's.
  const refreshes = repeat(refresh, () => {
    isOwned = false;
  });
  return async () => {
    isReleased = true;
    refreshes.stop();
    if (isOwned) await client.call(REVOKE, { ID }).catch(ignore);
  };
}
