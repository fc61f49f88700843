// What a service in Node does with its store. Each line says what it saw.

import { readFileSync } from "node:fs";
import etcd3 from "etcd3";

const [host, port, authority, certificate, key, username, password] = process.argv.slice(2);

const connect = (password) =>
  new etcd3.Etcd3({
    hosts: `https://${host}:${port}`,
    credentials: {
      rootCertificate: readFileSync(authority),
      certChain: readFileSync(certificate),
      privateKey: readFileSync(key),
    },
    auth: { username, password },
  });

const say = (what, ...saw) => console.log(what, JSON.stringify(saw));
const told = async (what, call) => {
  try {
    say(what, await call());
  } catch (refusal) {
    say(what, "refused", refusal.constructor.name, refusal.message);
  }
};

const stranger = connect(`${password}x`);
await told("a wrong password", () => stranger.get("a/1"));
stranger.close();

const client = connect(password);
say("version", (await client.maintenance.status()).version, (await client.cluster.memberList({})).members.length);

await client.put("a/1").value("one");
await client.put("a/1").value("uno");
await client.put("a/2").value("two");
say("get", await client.get("a/1").string(), await client.get("a/none").string());
say("list", await client.getAll().prefix("a/").sort("Mod", "Descend").strings());
say("count", await client.getAll().prefix("a/").count());
await told("another's key", () => client.get("b").string());
await told("another's range", () => client.getAll().all().strings());
await told("another's put", () => client.put("b").value("1"));

for (const value of ["uno", "due"]) {
  const txn = client.if("a/1", "Value", "==", value).and("a/1", "Version", ">", 0);
  const { succeeded, responses } = await txn
    .then(client.put("a/txn").value("then"), client.get("a/1"))
    .else(client.delete().key("a/txn"))
    .commit();
  say("txn", succeeded, responses.map((response) => response.response));
}

const watcher = await client.watch().prefix("a/watched/").create();
const events = new Promise((resolve) => {
  const seen = [];
  const note = (kind) => (kv) => {
    seen.push([kind, kv.key.toString(), kv.value.toString(), kv.version]);
    if (kind === "delete") resolve(seen);
  };
  watcher.on("put", note("put"));
  watcher.on("delete", note("delete"));
});
await client.put("a/watched/1").value("x");
await client.put("a/watched/1").value("y");
await client.delete().key("a/watched/1");
say("events", await events);
await watcher.cancel();

const lease = client.lease(600);
await lease.put("a/leased").value("x");
const renewed = await lease.keepaliveOnce();
say("lease", await client.get("a/leased").string(), renewed.TTL);
await lease.revoke();
say("gone with it", await client.get("a/leased").string());

const lock = client.lock("a/lock");
await lock.acquire();
await told("a lock that is taken", () => client.lock("a/lock").acquire());
await lock.release();
await client.lock("a/lock").do(() => say("locked again"));
client.close();
// Now and then the library leaves something behind that keeps Node from ending.
process.stdout.write("done\n", () => process.exit(0));
