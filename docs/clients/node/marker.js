// Keeps a leader from starting while its predecessor still stops, as after an operator has deleted the lock's key.
// Like `conclavectl lock`, a leader holds a *run marker* while it works: a lease whose ID is a hash of the lock's name.

import { createHash } from "node:crypto";
import { setTimeout } from "node:timers/promises";
import { ignore, inTime, renew, repeat, TTL_SECONDS } from "./renewal.js";

/**
 * Waits for the previous work to end, for at most one TTL. Returns a function that lets the next work start.
 *
 * @param {import("etcd3").Etcd3} client
 * @param {string} name
 * @param {AbortSignal} signal Ends the wait.
 * @returns {Promise<() => Promise<void>>}
 */
export async function acquireMarker(client, name, signal) {
  const leases = client.leaseClient;
  const ID = String(BigInt(`0x7fff${createHash("sha256").update(name).digest("hex").slice(0, 12)}`));
  let isOwned = false;
  let isReleased = false;

  async function refresh() {
    if (isOwned) isOwned = await renew(client, ID);
    if (isOwned || isReleased) return;
    try {
      await leases.leaseGrant({ ID, TTL: 2 * TTL_SECONDS });
      isOwned = true;
    } catch {
      // The marker exists. An owner that has not renewed it for a TTL has stopped.
      const { TTL, grantedTTL } = await leases.leaseTimeToLive({ ID });
      if (Number(grantedTTL) - Number(TTL) > TTL_SECONDS) await leases.leaseRevoke({ ID });
    }
  }

  const limit = performance.now() + TTL_SECONDS * 1_000;
  while (!isOwned && !signal.aborted && performance.now() < limit) {
    await inTime(refresh()).catch(ignore);
    if (!isOwned) await setTimeout(100);
  }

  // After the deadline, a lease with this ID may be the successor's.
  const stopRefreshing = repeat(refresh, () => {
    isOwned = false;
  });
  return async () => {
    isReleased = true;
    stopRefreshing();
    if (isOwned) await inTime(leases.leaseRevoke({ ID })).catch(ignore);
  };
}
