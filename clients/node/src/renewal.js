// Renews leases under a deadline on the monotonic clock, so that a leader stops before its lease can expire.

import { ignore } from "./errors.js";
import { KEEP_ALIVE } from "./etcd.js";

export const TTL_SECONDS = 10;
/** The rest of the TTL is the time that the work has to stop. */
const DEADLINE_MS = 7_000;
const INTERVAL_MS = 2_000;
const RETRY_MS = 500;

/**
 * Repeats `step`, and calls `onDeadline` if it has not succeeded for too long. An attempt does not wait for the one
 * before it, which may have gone to a silent member.
 *
 * @param {() => Promise<unknown>} step
 * @param {() => void} onDeadline
 * @param {number} confirmed When the last successful request was sent.
 * @returns {{ stop: () => void, checkDeadline: () => void }} `checkDeadline` does not wait for the next timer.
 */
export function repeat(step, onDeadline, confirmed = performance.now()) {
  const stop = () => clearInterval(timer);
  function checkDeadline() {
    const hasPassed = performance.now() - confirmed > DEADLINE_MS;
    if (hasPassed) {
      stop();
      onDeadline();
    }
    return hasPassed;
  }

  const timer = setInterval(() => {
    const now = performance.now();
    if (!checkDeadline() && now - confirmed > INTERVAL_MS) {
      // The time counts from the request, because the response may have been delayed.
      const confirm = () => {
        confirmed = Math.max(confirmed, now);
      };
      step().then(confirm, ignore);
    }
  }, RETRY_MS);
  return { stop, checkDeadline };
}

/**
 * Renews a lease once, and returns whether it still exists.
 *
 * @param {import("./client.js").Client} client
 * @param {string} lease
 */
export async function renew(client, lease) {
  const { TTL } = await client.call(KEEP_ALIVE, { ID: lease });
  return Number(TTL) > 0;
}
