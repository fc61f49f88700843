// The locks of ZooKeeper's clients on the lock pages.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { launch, Tab } from "./support/browser.js";
import { Cluster, directory } from "./support/cluster.js";
import { MARKUP } from "./support/example.js";
import { createSequentialZnodes, createZnodes } from "./support/zookeeper.js";

const SHARDS = Array.from({ length: 50 }, (_, index) => `/shards/${100 + index}`);

let cluster;
let browser;

before(async () => {
  cluster = await Cluster.start({ size: 1, flags: () => ["--zookeeper-max-session-timeout=1h"] });
  const parents = ["/leaders", "/leaders/billing", "/shards", ...SHARDS];
  await createZnodes(cluster.member, Object.fromEntries([...parents, "/shedlock"].map((path) => [path, ""])));
  await createSequentialZnodes(cluster.member, {
    "/leaders/billing/_c_f4acca79-lock-": MARKUP,
    "/leaders/billing/_c_04acca79-lock-": "standby",
    ...Object.fromEntries(SHARDS.map((path) => [`${path}/latch-`, ""])),
  });
  await cluster.addUser("reader", directory("/leaders/"));
  await cluster.enableAuth();
  browser = await launch();
});
after(() => Promise.all([browser?.close(), cluster?.stop()]));

async function open(user, route) {
  const tab = await Tab.open(browser, cluster);
  await tab.visit(route);
  await tab.logIn(user);
  return tab;
}

test("root sees the first entry of a ZooKeeper lock, and no holder", async () => {
  const tab = await open("root", "locks");
  await tab.see(MARKUP, "td");
  assert.deepEqual(await tab.texts(".empty:not(.loading)"), []);
  await tab.follow("Next page");
  await tab.see("/shards/149");
  assert.deepEqual(await tab.texts("td .entry"), ["/shards/149"]);

  await tab.visit("lock?name=/leaders");
  await tab.see("ZooKeeper locks below this path");
  await tab.follow("/leaders/billing");
  await tab.see("Showing 2 of 2");
  assert.deepEqual(await tab.texts("td .preview"), [MARKUP, "standby"]);
  assert.deepEqual(await tab.texts("td .badge"), ["First"]);
  assert.doesNotMatch((await tab.texts(".card")).join(), /hold|free/i);
  await tab.follow("_c_04acca79-lock-0000000001");
  await tab.see("Ephemeral");

  await tab.visit("lock?name=/shedlock");
  await tab.see("a recipe without a queue");
  await tab.visit("lock?name=/no//znode");
  await tab.see("No holder found");
  await tab.close();
});

test("another user is told that ZooKeeper's locks are not shown", async () => {
  const tab = await open("reader", "locks");
  for (const route of ["locks", "lock?name=/leaders/billing"]) {
    await tab.visit(route);
    await tab.see("need the root role", ".notice");
    assert.deepEqual(await tab.texts("td"), []);
  }
  await tab.close();
});
