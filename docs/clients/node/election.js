// Two services want to lead. The leader loses its lease and stops, and the other one takes over.

import { once } from "node:events";
import { lead } from "./lead.js";
import { connect } from "./store.js";

const ELECTION = "election/reports";
const client = connect();

/** Does the leader's work. The store itself looks whether the key is still there by which this candidate leads. */
async function write(name, { key, token }) {
  const { succeeded } = await client
    .if(key, "Create", "==", token)
    .then(client.put("reports/latest").value(`by ${name}`))
    .commit();
  console.log(name, "writes:", succeeded ? "accepted" : "refused");
}

/** Any client can find the leader like this. Between two leaders, there may be no key. */
async function showLeader() {
  const { kvs } = await client.getAll().prefix(`${ELECTION}/`).sort("Create", "Ascend").limit(1).exec();
  console.log(kvs[0]?.value.toString() ?? "nobody", "leads");
}

const stopAlpha = new AbortController();
let beta;

async function workAsAlpha(term) {
  await showLeader();
  // This waits for as long as somebody else leads.
  beta = lead(client, ELECTION, "beta", (next) => workAsBeta(next, term));
  await write("alpha", term);

  // Nobody renews the lease of a service that stands still, and it ends. Revoking it saves the wait.
  await client.leaseClient.leaseRevoke({ ID: term.lease });
  if (!term.signal.aborted) await once(term.signal, "abort");
  console.log("alpha stops");
  // Otherwise, alpha would stand by again.
  stopAlpha.abort();
}

async function workAsBeta(term, alphasTerm) {
  await showLeader();
  await write("beta", term);
  await write("alpha", alphasTerm);
}

await lead(client, ELECTION, "alpha", workAsAlpha, stopAlpha.signal);
await beta;
client.close();
