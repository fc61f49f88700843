// Two servers come, a client sees them by the name of their service, and one goes.

import { on, once } from "node:events";
import { setTimeout } from "node:timers/promises";
import { connect } from "./store.js";

const SERVICE = "greeter/";
const client = connect();

/** Keeps the address known until the signal comes. */
async function register(address, signal) {
  // The form that Go's resolver for gRPC reads too.
  const server = JSON.stringify({ Op: 0, Addr: address, Metadata: null });
  while (!signal.aborted) {
    const lease = client.lease(30);
    try {
      await lease.put(SERVICE + address).value(server);
      // It is lost when this process stood still or reached no member for too long. Then it comes back.
      await once(lease, "lost", { signal });
    } catch (error) {
      if (!signal.aborted) {
        console.error("registering again:", error.message);
        await setTimeout(1_000);
      }
    }
    // If nobody hears this, the lease ends by itself.
    await lease.revoke().catch(() => undefined);
  }
}

/** Yields all addresses, now and after each change. */
async function* follow() {
  for (;;) {
    let watcher;
    try {
      const { header, kvs } = await client.getAll().prefix(SERVICE).exec();
      const servers = new Map(kvs.map(({ key, value }) => [String(key), JSON.parse(value).Addr]));
      yield [...servers.values()].sort();
      // Nothing is missed between the list and its changes.
      const next = BigInt(header.revision) + 1n;
      watcher = client.watch().prefix(SERVICE).startRevision(String(next)).watcher();
      for await (const [{ events }] of on(watcher, "data", { close: ["disconnected"] })) {
        for (const { type, kv } of events) {
          if (type === "Put") servers.set(String(kv.key), JSON.parse(kv.value).Addr);
          else servers.delete(String(kv.key));
        }
        yield [...servers.values()].sort();
      }
    } catch (error) {
      console.error("asking another member:", error.message);
      await setTimeout(1_000);
      // The client has dropped it by itself.
      watcher = undefined;
    } finally {
      await watcher?.cancel();
    }
  }
}

const show = async (servers) => console.log((await servers.next()).value);

const [one, two] = [new AbortController(), new AbortController()];
const servers = follow();
await show(servers);
register("10.0.0.1:8080", one.signal);
await show(servers);
register("10.0.0.2:8080", two.signal);
await show(servers);
one.abort();
await show(servers);
two.abort();
await show(servers);
await servers.return();
client.close();
