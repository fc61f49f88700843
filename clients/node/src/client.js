// Chooses a member for each call, and logs in. Every call ends within a time limit.

import { once } from "node:events";
import { ignore, isFinal, messageOf, needsLogin } from "./errors.js";
import { FILTER_OUT_PUTS } from "./etcd.js";

/**
 * @import { MethodDefinition } from "@grpc/grpc-js"
 * @import { Keys } from "./etcd.js"
 * @import { Member, User } from "./member.js"
 */

/** Includes logins, and leaves time to try a second member after a silent one. */
const CALL_MS = 5_000;
/** If a member has not responded after this time, later calls go to the next one. */
const SLOW_MS = 1_000;

export class Client {
  #members;
  #user;
  /** The index of the member that gets the next call. */
  #preferred = 0;
  /** @type {string | undefined} */
  #token;
  #closed = new AbortController();

  /**
   * @param {Member[]} members
   * @param {User} [user]
   */
  constructor(members, user) {
    this.#members = members;
    this.#user = user;
  }

  get closed() {
    return this.#closed.signal;
  }

  close() {
    this.#closed.abort(new Error("the client is closed"));
    for (const member of this.#members) member.disconnect();
  }

  /**
   * Tries each member at most once. So a request can take effect twice, and also although the call has failed.
   *
   * @template Request, Response
   * @param {MethodDefinition<Request, Response>} method
   * @param {Request} request
   * @returns {Promise<Response>}
   */
  call(method, request) {
    const limit = AbortSignal.timeout(CALL_MS);
    const timeout = once(limit, "abort").then(() => Promise.reject(new Error("no member has responded in time")));

    /** @type {(member: Member, token?: string) => Promise<Response>} */
    const send = (member, token) => {
      limit.throwIfAborted();
      this.closed.throwIfAborted();
      return member.send(method, request, token);
    };
    return Promise.race([this.#tryMembers((member) => this.#withToken(member, send), limit), timeout]);
  }

  /**
   * Watches for deletions, without a retry or a login. Returns a function that ends the watch.
   *
   * @param {Keys} keys
   * @param {() => void} onResponse Is called when the watch has begun, and after each deletion.
   * @param {() => void} onEnd
   */
  watchDeletions(keys, onResponse, onEnd) {
    this.closed.throwIfAborted();
    const stream = this.#members[this.#preferred].openWatchStream(this.#token);
    stream.on("data", ({ canceled }) => (canceled ? stream.cancel() : onResponse()));
    stream.on("error", ignore).on("status", onEnd);
    stream.write({ create_request: { ...keys, filters: [FILTER_OUT_PUTS] } });
    return () => stream.cancel();
  }

  /**
   * @template Response
   * @param {(member: Member) => Promise<Response>} attempt
   * @param {AbortSignal} limit
   */
  async #tryMembers(attempt, limit) {
    const first = this.#preferred;
    const failures = [];
    for (const offset of this.#members.keys()) {
      limit.throwIfAborted();
      this.closed.throwIfAborted();

      const index = (first + offset) % this.#members.length;
      const slow = setTimeout(() => this.#avoid(index), SLOW_MS);
      try {
        return await attempt(this.#members[index]);
      } catch (error) {
        if (isFinal(error)) throw error;
        this.#avoid(index);
        failures.push(messageOf(error));
      } finally {
        clearTimeout(slow);
      }
    }
    throw new Error(failures.join("; "));
  }

  /** @param {number} index */
  #avoid(index) {
    if (this.#preferred === index) this.#preferred = (index + 1) % this.#members.length;
  }

  /**
   * @template Response
   * @param {Member} member
   * @param {(member: Member, token?: string) => Promise<Response>} send
   */
  async #withToken(member, send) {
    if (!this.#user) return send(member);

    const known = this.#token;
    if (known) {
      try {
        return await send(member, known);
      } catch (error) {
        if (!needsLogin(error)) throw error;
      }
    }

    this.closed.throwIfAborted();
    this.#token = await member.logIn(this.#user);
    return send(member, this.#token);
  }
}
