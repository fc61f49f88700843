// The locks of Consul's clients on the lock page.

import assert from "node:assert/strict";
import { test } from "node:test";
import { launch, Tab } from "./support/browser.js";
import { Cluster, directory, freeAddress, request } from "./support/cluster.js";
import { MARKUP } from "./support/example.js";

test("a user pages through the Consul locks that it may read", async (context) => {
  const consul = `http://${await freeAddress()}`;
  const cluster = await Cluster.start({ size: 1, flags: () => [`--listen-consul-urls=${consul}`] });
  context.after(() => cluster.stop());
  const put = async (path, message) =>
    JSON.parse((await request(`${consul}/v1/${path}`, { method: "PUT", body: JSON.stringify(message) })).body);
  const { ID } = await put("session/create", { Name: MARKUP, TTL: "1h" });
  const keys = [...Array.from({ length: 51 }, (_, index) => `app/${100 + index}`), "hidden"];
  const locks = keys.map((Key) => ({ KV: { Verb: "lock", Key, Session: ID } }));
  await put("txn", locks);
  await cluster.addUser("reader", directory("/consul/kv/app/"));
  await cluster.enableAuth();

  const browser = await launch();
  context.after(() => browser.close());
  const tab = await Tab.open(browser, cluster);
  await tab.visit("locks");
  await tab.logIn("reader");
  await tab.see(MARKUP, "td");
  await tab.follow("Next page");
  await tab.see("app/150");
  assert.deepEqual(await tab.texts("td .entry"), ["app/150"]);
  await tab.close();
});
