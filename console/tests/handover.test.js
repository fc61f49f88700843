// The button that hands a lock to a waiter.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { launch, Tab } from "./support/browser.js";
import { Cluster, directory, until } from "./support/cluster.js";
import { enqueue } from "./support/example.js";
import { leadAs } from "./support/lock-session.js";

let browser;
let cluster;
let tab;

before(async () => {
  const flags = (index) => (index === 0 ? [] : ["--console=read-only"]);
  [cluster, browser] = await Promise.all([Cluster.start({ size: 2, flags }), launch()]);
  tab = await Tab.open(browser, cluster);
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.stop()]));

/** Queues one leader loop for each host, and shows the lock's page. */
async function candidates(name, hosts) {
  const started = [];
  for (const host of hosts) started.push(await leadAs(cluster.member, cluster.token ?? "", name, host));
  await tab.visit(`lock?name=${name}`);
  await tab.see(hosts.at(-1), "td");
  return started;
}

async function choose(position) {
  await tab.click("Hand over");
  await tab.page.getByLabel("Successor").selectOption({ index: position });
}

test("the chosen waiter gets the lock after the holder has left, and the timeline says why", async () => {
  const [holder, skipped, chosen] = await candidates("web", ["web-1", "web-2", "<b>web-3</b>"]);
  await choose(1);
  await tab.see(/Holder.*web-1.*<b>web-3<\/b> \(token \d+\)/s, "dialog");
  await tab.submitDialog();
  await until("the waiter is asked", skipped.isAsked);
  assert.ok(!holder.isAsked());
  skipped.leave();
  await until("the holder is asked", holder.isAsked);
  await tab.see("Waiting for the successor", "dialog");
  holder.leave();

  await tab.see('<b>web-3</b> now holds "web"', ".notice");
  await tab.see(/Holder.*web-3/, "tr");
  await tab.see("Handed over", ".timeline li.neutral");
  assert.ok(!chosen.isAsked());
});

test("without a standby, or with one that cannot be asked, the holder is left alone", async () => {
  const [holder] = await candidates("alone", ["alone-1"]);
  await tab.click("Hand over");
  await tab.see('No client waits for "alone"; start a standby first', "dialog");
  await tab.click("Close");

  await enqueue(cluster, "alone", "a waiter of etcd");
  await tab.see("a waiter of etcd", "td");
  await choose(0);
  await tab.submitDialog();
  await tab.see(/The client with token \d+ cannot be asked: it /, "dialog");
  await tab.click("Cancel");
  assert.ok(!holder.isAsked());
});

test("no client is asked if the holder or the successor has left since the dialog opened", async () => {
  const [first, second, third, fourth] = await candidates("moved", ["moved-1", "moved-2", "moved-3", "moved-4"]);
  const hasKeys = (count) => async () => (await cluster.call("kv/range", directory("moved/"))).count === count;
  await choose(2);
  fourth.leave();
  await until("the successor has left", hasKeys("3"));
  await tab.submitDialog();
  await tab.see("moved-4 left the queue; the holder was not asked", "dialog");

  first.leave();
  await tab.see(/Holder.*moved-2/, "tr");
  await tab.page.getByLabel("Successor").selectOption({ index: 1 });
  await tab.submitDialog();
  await tab.see("The lock has passed to moved-2 since this dialog opened", "dialog");
  await tab.page.getByLabel("Successor").selectOption({ index: 0 });
  await tab.submitDialog();
  await tab.see('moved-2 already holds "moved"', ".notice");
  assert.ok(!second.isAsked() && !third.isAsked());
});

test("a lost call is repeated, and a holder that does not stop keeps the lock", async () => {
  const [holder] = await candidates("stuck", ["stuck-1", "stuck-2"]);
  const waiting = await Tab.open(browser, cluster);
  await waiting.page.clock.install();
  await waiting.visit("lock?name=stuck");
  await waiting.see("stuck-2", "td");
  let calls = 0;
  await waiting.page.route("**/api/HandOver", (route) => (++calls === 2 ? route.abort() : route.fallback()));
  await waiting.click("Hand over");
  await waiting.submitDialog();
  await until("the holder is asked", holder.isAsked);
  await waiting.page.clock.setSystemTime(Date.now() + 3_600_000);
  await waiting.see('stuck-1 was asked, but still holds "stuck"; it may yet step down', "dialog");
  await waiting.see(/Holder.*stuck-1/, "tr");
  await waiting.close();
});

test("no handover is offered in a read-only console, or to a user who may only read the lock", async () => {
  await candidates("viewed", ["viewed-1", "viewed-2"]);
  const buttons = (shown) => shown.page.getByRole("button", { name: "Hand over" }).count();
  const viewer = await Tab.open(browser, cluster, { base: `${cluster.members[1].url}/ui/` });
  await viewer.visit("lock?name=viewed");
  await viewer.see("Holder", "td");
  assert.equal(await buttons(viewer), 0);
  await viewer.close();

  await cluster.addUser("reader", { permType: "READ", ...directory("viewed/") });
  await cluster.addUser("operator", { permType: "READWRITE", ...directory("viewed/") });
  await cluster.enableAuth();
  for (const [user, expected] of Object.entries({ reader: 0, operator: 1 })) {
    const own = await Tab.open(browser, cluster);
    await own.visit("lock?name=viewed");
    await own.logIn(user);
    await own.see("Holder", "td");
    assert.equal(await buttons(own), expected, user);
    await own.close();
  }
});
