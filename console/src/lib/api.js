// Calls the member that served the page.

import { capitalize } from "./format.js";
import { getSession, setSession } from "./session.js";

/** The gRPC status codes that pages distinguish. */
export const Code = {
  unknown: 2,
  invalidArgument: 3,
  notFound: 5,
  alreadyExists: 6,
  permissionDenied: 7,
  resourceExhausted: 8,
  aborted: 10,
  outOfRange: 11,
  unavailable: 14,
};

const TIMEOUT_MS = 20_000;
const MAX_WATCH_MESSAGE_BYTES = 16 << 20;
/** etcd's errors for a token that is no longer valid. They have different codes. */
export const STALE_TOKEN = /invalid auth token|revision of auth store is old/i;
const TIMED_OUT = /context deadline exceeded|request timed out/;
export const TIMED_OUT_TEXT =
  "The cluster did not respond in time and may have no quorum; see the overview. A change may still take effect.";

export class ApiError extends Error {
  /**
   * @param {number} code
   * @param {string} message
   */
  constructor(code, message) {
    super(capitalize(message.replace(/^(rpc error: .*? desc = )?(etcdserver|conclave): (mvcc: )?/, "")));
    this.code = code;
  }
}

/** @type {(error: unknown, code: number) => boolean} */
export const hasCode = (error, code) => error instanceof ApiError && error.code === code;

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/** @returns {never} */
function unreachable() {
  throw new ApiError(Code.unavailable, `No response from ${location.host}`);
}

/**
 * Explains a response that did not come from the member.
 * @param {number} status
 */
function proxyError(status) {
  if (status === 413) return new ApiError(Code.unknown, "The request is too large for the proxy (HTTP status 413)");
  const isUnreachable = [502, 503, 504].includes(status);
  return new ApiError(isUnreachable ? Code.unavailable : Code.unknown, `The server returned HTTP status ${status}`);
}

/** @type {(method: string, request: object, signal: AbortSignal) => Promise<Response>} */
async function post(method, request, signal) {
  const session = getSession();
  const headers = {
    "content-type": "application/json",
    "x-conclave-console": "1",
    // A proxy may need the Authorization header for its own login.
    ...(session && { "grpc-metadata-token": session.token }),
  };
  const response = await fetch(`api/${method}`, {
    method: "POST",
    headers,
    body: JSON.stringify(request),
    signal,
  }).catch(unreachable);
  if (response.ok) return response;
  const body = await response.json().catch(() => ({}));
  // A stream wraps its status in `error`. In other responses, that field repeats the message.
  const { code, message } = body.error?.code === undefined ? body : body.error;
  if (code === undefined) throw proxyError(response.status);
  if (session && STALE_TOKEN.test(message) && getSession()?.token === session.token)
    setSession({ ...session, expired: true });
  throw new ApiError(code, TIMED_OUT.test(message) ? TIMED_OUT_TEXT : message);
}

/**
 * @template {keyof Responses} Method
 * @param {Method} method
 * @param {object} request
 * @returns {Promise<Responses[Method]>}
 */
export async function call(method, request = {}) {
  const response = await post(method, request, AbortSignal.timeout(TIMEOUT_MS));
  return response.json().catch(unreachable);
}

/**
 * Yields the responses of a watch until it fails. Aborting `signal` closes its connection.
 * @param {object} request
 * @param {AbortSignal} signal
 * @returns {AsyncGenerator<WatchResponse>}
 */
export async function* watch(request, signal) {
  const response = await post("Watch", { create_request: request }, signal);
  const reader = (response.body ?? unreachable()).pipeThrough(new TextDecoderStream()).getReader();
  let partial = "";
  while (partial.length < MAX_WATCH_MESSAGE_BYTES) {
    const chunk = await reader.read().catch(unreachable);
    const lines = (chunk.value ?? unreachable()).split("\n");
    lines[0] = partial + lines[0];
    partial = lines.pop() ?? "";
    for (const line of lines) {
      const { result, error } = JSON.parse(line);
      if (error) throw new ApiError(error.code, error.message);
      yield result;
    }
  }
  throw new Error("One revision changed too much data to show");
}
