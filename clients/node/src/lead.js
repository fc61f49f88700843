// Runs a function on one machine at a time.

import { setTimeout } from "node:timers/promises";
import { Client } from "./client.js";
import { BlockedError, ignore, messageOf } from "./errors.js";
import { acquireMarker } from "./marker.js";
import { acquire } from "./queue.js";

const REJOIN_MS = 1_000;

/** @type {typeof import("../index.d.ts").lead} */
export const lead = async (client, name, value, work, stop = new AbortController().signal) => {
  if (!(client instanceof Client)) throw new TypeError("the client must come from this package's connect()");
  if (typeof name !== "string" || !name) throw new TypeError("the lock's name must be a string that is not empty");
  if (typeof value !== "string") throw new TypeError("the value must be a string");
  if (typeof work !== "function") throw new TypeError("the work must be a function");
  if (!(stop instanceof AbortSignal)) throw new TypeError("stop must be an AbortSignal");
  client.closed.throwIfAborted();

  const stopped = AbortSignal.any([stop, client.closed]);
  while (!stopped.aborted) {
    const held = await acquire(client, name, value, stopped).catch((error) => {
      if (error instanceof BlockedError) throw error;
      if (!stopped.aborted) console.error(`cannot wait for ${name}: ${messageOf(error)}`);
    });
    if (!held) {
      await setTimeout(REJOIN_MS, undefined, { signal: stopped }).catch(ignore);
      continue;
    }

    const { term, checkDeadline, release } = held;
    const releaseMarker = await acquireMarker(client, name, term.signal);
    try {
      // After a pause of the process, a response can be handled before the overdue timer.
      checkDeadline();
      term.signal.throwIfAborted();
      await work(term);
      if (!term.signal.aborted) return;
    } catch (error) {
      if (!term.signal.aborted) throw error;
    } finally {
      await releaseMarker();
      await release();
    }
    if (!stopped.aborted) console.error(`lost ${name}: ${messageOf(term.signal.reason)}`);
  }
};
