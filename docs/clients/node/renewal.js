// Renews leases under a deadline of its own. The client reports a lost lease only after others have taken over.

import { once } from "node:events";

export const TTL_SECONDS = 10;
/** The rest of the TTL is the time that the work has to stop. */
const DEADLINE_MS = 7_000;
const INTERVAL_MS = 2_000;
const RETRY_MS = 500;
/** Leaves the client time to try a second member. */
const CALL_MS = 5_000;

/**
 * Fails if `call` takes too long. The client's deadline covers only one attempt, and neither its retries nor its logins.
 *
 * @template T
 * @param {PromiseLike<T>} call
 * @returns {Promise<T>}
 */
export function inTime(call) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new Error("no member has responded in time")), CALL_MS);
    Promise.resolve(call)
      .then(resolve, reject)
      .finally(() => clearTimeout(timer));
  });
}

/**
 * Repeats `step`, and calls `onDeadline` if it has not succeeded for too long. An attempt does not wait for the one
 * before it, which may have gone to a silent member.
 *
 * @param {() => Promise<unknown>} step
 * @param {() => void} onDeadline
 * @param {number} confirmed When the last successful request was sent.
 * @returns {() => void} A function that ends the repetition.
 */
export function repeat(step, onDeadline, confirmed = performance.now()) {
  const timer = setInterval(() => {
    const now = performance.now();
    if (now - confirmed > DEADLINE_MS) {
      clearInterval(timer);
      onDeadline();
    } else if (now - confirmed > INTERVAL_MS) {
      // The time counts from the request, because the response may have been delayed.
      const confirm = () => {
        confirmed = Math.max(confirmed, now);
      };
      step().then(confirm, ignore);
    }
  }, RETRY_MS);
  return () => clearInterval(timer);
}

/**
 * Renews a lease once, and returns whether it still exists.
 *
 * @param {import("etcd3").Etcd3} client
 * @param {string} lease
 */
export async function renew(client, lease) {
  const stream = await client.leaseClient.leaseKeepAlive({ deadline: Date.now() + DEADLINE_MS });
  stream.end({ ID: lease });
  const [{ TTL }] = await once(stream, "data");
  return Number(TTL) > 0;
}

/** Handles the failure of a request that is repeated anyway, or that a lease's expiry makes unnecessary. */
export const ignore = () => undefined;
