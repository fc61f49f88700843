// Sends requests to one member.

import { Metadata, status } from "@grpc/grpc-js";
import { AUTH_IS_OFF, hasDetails, RequestError } from "./errors.js";
import { AUTHENTICATE, WATCH } from "./etcd.js";

/** @import { Client as Channel, MethodDefinition } from "@grpc/grpc-js" */
/** @typedef {{ name: string, password: string }} User */

const REQUEST_MS = 3_000;
/**
 * Members ignore this token while authentication is off. Later they refuse it, so the client logs in. Without a token,
 * it would continue as the anonymous user or as the user of its certificate.
 */
const PLACEHOLDER_TOKEN = "none";

export class Member {
  #address;
  #open;
  /** @type {Channel | undefined} */
  #channel;
  /** @type {Promise<string> | undefined} */
  #login;

  /**
   * @param {string} address
   * @param {() => Channel} open Reads the TLS files. It is called now too, to report a wrong path at once.
   */
  constructor(address, open) {
    this.#address = address;
    this.#open = open;
    this.#channel = open();
  }

  /**
   * Sends one request. That also suits a stream that responds once to each request.
   *
   * @template Request, Response
   * @param {MethodDefinition<Request, Response>} method
   * @param {Request} request
   * @param {string} [token]
   * @returns {Promise<Response>}
   */
  send({ path, requestSerialize: encode, responseDeserialize: decode }, request, token) {
    return new Promise((resolve, reject) => {
      const channel = this.#openChannel();
      const options = { deadline: Date.now() + REQUEST_MS };
      channel.makeUnaryRequest(path, encode, decode, request, metadataWith(token), options, (error, response) => {
        // A new channel dials without a backoff, resolves the name again, and has renewed certificates.
        if (error?.code === status.UNAVAILABLE && channel === this.#channel) this.disconnect();
        if (error) reject(new RequestError(this.#address, error));
        else resolve(/** @type {Response} */ (response));
      });
    });
  }

  /**
   * Returns a new token. Concurrent callers share one login, because a password is expensive to check.
   *
   * @param {User} user
   */
  logIn(user) {
    this.#login ??= this.send(AUTHENTICATE, user)
      .then(
        ({ token }) => token,
        (error) => (hasDetails(error, AUTH_IS_OFF) ? PLACEHOLDER_TOKEN : Promise.reject(error)),
      )
      .finally(() => {
        this.#login = undefined;
      });
    return this.#login;
  }

  /** @param {string} [token] */
  openWatchStream(token) {
    const { path, requestSerialize: encode, responseDeserialize: decode } = WATCH;
    return this.#openChannel().makeBidiStreamRequest(path, encode, decode, metadataWith(token));
  }

  /** Requests that were already sent continue. */
  disconnect() {
    this.#channel?.close();
    this.#channel = undefined;
  }

  #openChannel() {
    this.#channel ??= this.#open();
    return this.#channel;
  }
}

/** @param {string} [token] */
function metadataWith(token) {
  const metadata = new Metadata();
  // A member that is cut off from the others then fails at once.
  metadata.set("hasleader", "true");
  if (token) metadata.set("token", token);
  return metadata;
}
