// The package's errors, and the rules for retrying a member's error.

import { status } from "@grpc/grpc-js";

export const AUTH_IS_OFF = "etcdserver: authentication is not enabled";
export const LEASE_EXISTS = "etcdserver: lease already exists";
const STALE_TOKEN = ["etcdserver: invalid auth token", "etcdserver: revision of auth store is old"];
const FINAL_CODES = [status.INVALID_ARGUMENT, status.NOT_FOUND, status.PERMISSION_DENIED];

/** A request to one member has failed. */
export class RequestError extends Error {
  /**
   * @param {string} address
   * @param {import("@grpc/grpc-js").StatusObject} status
   */
  constructor(address, { code, details }) {
    super(`${address}: ${details}`);
    this.code = code;
    this.details = details;
  }
}

/** A key that no lock client wrote is ahead in the queue. It may stay forever. */
export class BlockedError extends Error {
  /**
   * @param {string} name
   * @param {string} key
   */
  constructor(name, key) {
    const problem = `the key ${JSON.stringify(key)} is not a lock key, and blocks the lock ${JSON.stringify(name)}`;
    super(`${problem}; use a name with no other keys under it`);
  }
}

/** @type {(error: unknown, details: string) => boolean} */
export const hasDetails = (error, details) => error instanceof RequestError && error.details === details;

/** Whether a new login helps, as after a member's restart or `auth enable`. */
export const needsLogin = (/** @type {unknown} */ error) => STALE_TOKEN.some((details) => hasDetails(error, details));

/** Whether every member would give this error. */
export const isFinal = (/** @type {unknown} */ error) =>
  error instanceof RequestError && (FINAL_CODES.includes(error.code) || error.details === LEASE_EXISTS);

export const messageOf = (/** @type {unknown} */ error) => (error instanceof Error ? error.message : String(error));

/** Handles the failure of a request that is repeated anyway, or that a lease's expiry makes unnecessary. */
export const ignore = () => undefined;
