// Works on one machine at a time. Start it twice, or beside `conclavectl lock scheduler`.

import { hostname } from "node:os";
import { setTimeout } from "node:timers/promises";
import { lead } from "./lead.js";
import { connect } from "./store.js";

/** @param {import("./lead.js").Term} term */
async function work({ token, signal }) {
  try {
    for (;;) {
      console.log("working with token", token);
      // Give the signal to everything that waits. This call throws when the signal is aborted.
      await setTimeout(1_000, undefined, { signal });
    }
  } finally {
    console.log("stopped with token", token);
  }
}

const stop = new AbortController();
for (const name of ["SIGINT", "SIGTERM"]) process.once(name, () => stop.abort());

await lead(connect(), "scheduler", hostname(), work, stop.signal);
process.exit();
