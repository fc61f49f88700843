// Logins, restricted access, and failures of members.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { launch, Tab } from "./support/browser.js";
import { Cluster, directory, PASSWORD, until } from "./support/cluster.js";

let browser;

before(async () => {
  browser = await launch();
});
after(() => browser?.close());

async function start(context, options) {
  const cluster = await Cluster.start(options);
  context.after(() => cluster.stop());
  return cluster;
}

test("a user has only its own rights, keeps a draft when its token expires, and is logged out when idle", async (context) => {
  const cluster = await start(context, { size: 1 });
  for (const key of ["app/key", "secret/key", "shared/key"]) await cluster.put(key, "stored");
  await cluster.addUser("app", { permType: "READWRITE", ...directory("app/") }, directory("shared/"));
  await cluster.enableAuth();
  const tab = await Tab.open(browser, cluster);
  await tab.page.clock.install();
  await tab.visit("keys");
  await tab.logIn("app", "wrong");
  await tab.see("invalid user ID or password");
  await tab.logIn("app");
  await tab.see("2 keys");
  assert.deepEqual(await tab.texts(".entry"), ["app/", "shared/"]);
  assert.deepEqual(await tab.page.context().cookies(), []);
  await tab.visit("key?key=secret/key");
  await tab.see("Permission denied");
  await tab.visit("key?key=shared/key");
  await tab.see("stored", "pre");
  assert.deepEqual(await tab.texts(".page-header button"), ["Refresh"]);
  await assert.rejects(
    cluster.callConsole(
      "Txn",
      { success: [{ request_delete_range: directory("shared/") }] },
      await cluster.logIn("app"),
    ),
    /permission denied/,
  );

  await tab.visit("key?key=app/key");
  await tab.click("Edit");
  await tab.fill("Value", "my draft");
  await cluster.call("auth/user/changepw", { name: "app", password: `new ${PASSWORD}` });
  await tab.see("Your login has expired");
  await tab.logIn("app", `new ${PASSWORD}`);
  await tab.dialogClosed();
  await tab.click("Save");
  await tab.see("my draft", "pre");

  await tab.click("Edit");
  await tab.fill("Value", "left unattended");
  await tab.page.clock.fastForward("31:00");
  await tab.see("Log in to Conclave");
  assert.equal(await tab.page.evaluate(() => sessionStorage.length), 0);
  await tab.logIn("root");
  await tab.see("my draft", "pre");
  assert.deepEqual(await tab.texts(".notice"), []);
  await tab.click("Log out");
  await tab.logIn("app", `new ${PASSWORD}`);
  assert.equal(await tab.page.locator("textarea").inputValue(), "left unattended");
  await tab.close();
});

test("the overview shows a killed leader and a lost quorum, over TLS and HTTP/2", async (context) => {
  const cluster = await start(context, { tls: true });
  const leader = await until("a member leads", async () => {
    const { members, leader } = await cluster.callConsole("Overview");
    return cluster.members.find(({ name }) => name === members.find(({ member }) => member.ID === leader).member.name);
  });
  const [serving, other] = cluster.members.filter((member) => member !== leader);
  cluster.member = serving;
  await cluster.put("survivor", "still readable");
  await cluster.enableAuth();
  const tab = await Tab.open(browser, cluster);
  await tab.visit("overview");
  await tab.logIn("root");
  await tab.see("is the leader, with 3 of 3 voters");
  assert.equal(await tab.page.evaluate(() => performance.getEntriesByType("navigation")[0].nextHopProtocol), "h2");

  await cluster.kill(leader);
  await tab.see(new RegExp(`(${serving.name}|${other.name}) is the leader, with 2 of 3 voters`));
  await tab.see(new RegExp(`${leader.name}.*Unreachable.*Last seen`), "tr");
  await tab.see(new RegExp(`${leader.name} does not respond.*Remedy`), "li");

  await cluster.kill(other);
  await tab.see("Quorum lost", "h1");
  await tab.page.reload();
  await tab.see("1 of 3 voters respond, 2 are needed");
  await tab.follow("Keys");
  await tab.follow("survivor");
  await tab.see("still readable", "pre");
  await tab.click("Log out");
  await tab.see("logging in needs one");
  await tab.see("Unreachable", "td");
  await tab.close();
});

test("a read-only console offers no changes, and reconnects after a restart", async (context) => {
  const cluster = await start(context, { size: 1, flags: () => ["--console=read-only"] });
  await cluster.put("key", "stored");
  const tab = await Tab.open(browser, cluster);
  await tab.visit("key?key=key");
  await tab.see("stored", "pre");
  await tab.see(/Read-only.*Authentication is off.*TLS is off/);
  assert.deepEqual(await tab.texts(".page-header button"), ["Refresh"]);
  await tab.follow("Live tail");
  await tab.see("Live", ".badge");
  await cluster.kill(cluster.member);
  await tab.see("No response from");
  cluster.run(cluster.member);
  await until("the member accepts writes", () => cluster.put("key", "after the restart"));
  await tab.see("after the restart", "td");
  await tab.close();
});

test("the live tail shows every stored change after a new login or a compaction", async (context) => {
  const cluster = await start(context, { size: 1 });
  await cluster.addUser("app", directory("app/"));
  await cluster.enableAuth();
  const tab = await Tab.open(browser, cluster);
  await tab.visit("keys?prefix=app/&view=tail");
  await tab.logIn("app");
  await tab.see("Live", ".badge");

  await tab.pauseTail();
  const reconnection = await tab.intercept("Watch", () => tab.click("Resume"));
  await cluster.put("app/logged-out");
  await cluster.call("auth/user/changepw", { name: "app", password: PASSWORD });
  await reconnection.continue();
  await tab.logIn("app");
  await tab.see("app/logged-out");

  await tab.pauseTail();
  await cluster.put("other");
  const { revision } = (await cluster.put("other")).header;
  await cluster.call("kv/compaction", { revision });
  await cluster.put("app/after-compaction");
  await tab.click("Resume");
  await tab.see("changes may be missing");
  await tab.see("app/after-compaction");
  await tab.close();
});
