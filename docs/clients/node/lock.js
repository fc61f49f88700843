// Two services want one lock. The first loses its lease without noticing, and what it writes late is refused.

import { acquire } from "./lead.js";
import { connect } from "./store.js";

const client = connect();

/** Stands for what the lock protects outside of the store: a database, a disk, another service. */
class Ledger {
  greatest = 0n;

  /** Accepts a write unless it saw a greater token before. */
  accepts(token) {
    if (token > this.greatest) this.greatest = token;
    return token === this.greatest;
  }
}

/** Changes the ledger, and something in the store, which itself looks whether the holder's key is still there. */
async function write(ledger, name, { key, token }) {
  const inStore = await client
    .if(key, "Create", "==", token)
    .then(client.put("ledger/last").value(name))
    .commit();
  const outcome = (accepted) => (accepted ? "accepts" : "refuses");
  const inLedger = ledger.accepts(BigInt(token));
  console.log(`${name} writes: the ledger ${outcome(inLedger)}, the store ${outcome(inStore.succeeded)}`);
}

const ledger = new Ledger();
const first = await acquire(client, "locks/ledger", "first");
await write(ledger, "first", first);
// The first service now stands still for longer than its lease lives. Revoking the lease saves the wait.
await client.leaseClient.leaseRevoke({ ID: first.lease });
const second = await acquire(client, "locks/ledger", "second");
await write(ledger, "second", second);
await write(ledger, "first", first);
await Promise.all([first.release(), second.release()]);
client.close();
