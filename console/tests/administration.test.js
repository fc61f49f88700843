// Users, roles, the first znode, and the pages that cover one member.

import assert from "node:assert/strict";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { launch, Tab } from "./support/browser.js";
import { Cluster, directory, PASSWORD, until } from "./support/cluster.js";

let browser, cluster, tab;

before(async () => {
  browser = await launch();
  cluster = await Cluster.start();
  await cluster.enableAuth();
  await cluster.addUser("admin");
  await cluster.call("auth/user/grant", { user: "admin", role: "root" });
});
after(() => Promise.all([browser?.close(), cluster?.stop()]));

beforeEach(async () => {
  tab = await Tab.open(browser, cluster);
  await tab.visit("overview");
  await tab.logIn("admin");
  await tab.see("Members", "h2");
});
afterEach(() => tab.close());

const linkTo = (name) => tab.page.getByRole("link", { name, exact: true }).getAttribute("href");

async function changePassword(password) {
  await tab.click("Change password");
  await tab.fill("New password", password);
  await tab.fill("Repeat the password", password);
  await tab.submitDialog();
  await tab.see("The password was changed");
  await tab.dialogClosed();
}

test("a stale role page does not lower a permission unseen", async () => {
  const grant = (permType) => cluster.call("auth/role/grant", { name: "app", perm: { permType, ...directory("a/") } });
  const stored = async () => (await cluster.call("auth/role/get", { role: "app" })).perm[0].permType ?? "READ";
  await cluster.addUser("app");
  await tab.visit("role?name=app");
  await tab.see("No permissions");
  await grant("WRITE");
  await tab.click("Grant permission");
  await tab.fill("Key or prefix", "a/");
  await tab.submitDialog();
  await tab.see('already has "Write"');
  await tab.see(/^Write$/, "td .badge");

  await grant("READWRITE");
  await tab.page.getByLabel("Replace").check();
  await tab.submitDialog();
  await tab.see(/already has "Read and write".*changed meanwhile/);
  assert.equal(await stored(), "READWRITE");
  await tab.submitDialog();
  await tab.dialogClosed();
  assert.equal(await stored(), "READ");
});

test("a user's page follows its roles, and warns of two mistakes", async () => {
  await cluster.call("auth/user/add", { name: "dana", password: PASSWORD });
  await tab.visit("user?name=dana");
  await tab.see("No roles");
  await cluster.call("auth/user/grant", { user: "dana", role: "root" });
  await tab.see("root", ".rows");

  await tab.click("Change password");
  for (const label of ["New password", "Repeat the password"]) await tab.fill(label, "é".repeat(37));
  await tab.submitDialog();
  await tab.see("at most 72 bytes", "dialog");
  await tab.visit("user?name=admin");
  await tab.page.locator("li", { hasText: "root" }).getByRole("button").click();
  await tab.see("This is your own user", "dialog");
});

test("a name may have spaces only inside, and root cannot be removed", async () => {
  await tab.visit("access");
  await tab.click("Add user");
  await tab.fill("New password", PASSWORD);
  await tab.fill("Repeat the password", PASSWORD);
  await tab.fill(/^Name/, "bob ");
  await tab.submitDialog();
  await tab.see("cannot start or end with a space");
  await tab.fill(/^Name/, "bob b");
  await tab.submitDialog();
  await tab.see("User bob b", "h1");
  await tab.see("Delete user", "button");

  await tab.visit("user?name=root");
  await tab.see("Change password", "button");
  assert.deepEqual(await tab.texts("main button"), ["Change password", "Grant role"]);
});

test("a new password is confirmed, and one's own keeps the tab logged in", async () => {
  await cluster.addUser("carol");
  await cluster.call("auth/user/grant", { user: "carol", role: "root" });
  await tab.visit("user?name=carol");
  await changePassword("first");
  await tab.click("Log out");
  await tab.logIn("carol", "first");
  await changePassword("second");
  await tab.follow("Users and roles");
  await tab.follow("carol");
  await tab.see("User carol", "h1");
  await tab.click("Delete user");
  await tab.see("you will be logged out");
  await tab.submitDialog();
  await tab.see("Log in to Conclave");
});

test("the first znode is created before any client has connected, and a refused name is explained", async () => {
  await tab.visit("znodes");
  await tab.see("This member accepts ZooKeeper clients");
  await tab.follow("New child");
  for (const [name, rule] of [
    ["..", "cannot be named"],
    ["a/", "start or end with a slash"],
    ["a😀", "cannot contain U+1F600"],
  ]) {
    await tab.fill(/^Name/, name);
    await tab.click("Save");
    await tab.see(rule);
  }
  await tab.fill(/^Name/, "first");
  await tab.fill("Value", "created here");
  await tab.click("Save");
  await tab.see("created here", "pre");
});

test("a backup is only called streamed, and each member speaks for itself", async () => {
  await cluster.post("/v3/maintenance/snapshot");
  await tab.visit("backups");
  await tab.see("Streamed", "td .neutral");
  await tab.see("cannot tell whether a stream was stored");
  assert.equal(await linkTo("conclave-1"), `${cluster.members[1].url}/ui/#/backups`);

  const other = await Tab.open(browser, null, { base: `${cluster.members[1].url}/ui/` });
  await other.page.goto(await linkTo("conclave-1"));
  await other.logIn("root");
  await other.see("This member has streamed no backup");
  await other.close();
});

test("load includes lease grants and logins, and links to the other members", async () => {
  await cluster.addUser("lessee");
  const token = await cluster.logIn("lessee");
  await tab.visit("load");
  const hasWrites = async (client) => {
    const cells = tab.page.locator("tr", { hasText: client }).locator("[data-title='Writes/s']");
    return (await cells.allTextContents()).some((rate) => Number(rate) > 0);
  };
  await until("the page shows both as writes", async () => {
    await cluster.call("lease/grant", { TTL: 60 }, token);
    await cluster.call("auth/authenticate", { name: "lessee", password: PASSWORD }, "");
    return (await hasWrites(/json lessee/)) && hasWrites(/json \d/);
  });
  assert.equal(await linkTo("conclave-2"), `${cluster.members[2].url}/ui/#/load`);
});

test("the overview says that writes have stopped during a NOSPACE alarm", async () => {
  const { header } = await cluster.put("key");
  await cluster.call("maintenance/alarm", { action: "ACTIVATE", alarm: "NOSPACE", memberID: header.member_id });
  await tab.see("Writes that add data have stopped", ".hero");
  assert.doesNotMatch((await tab.texts(".hero"))[0], /tolerates|would stop/);
});

test("when the serving member dies, the page links to itself on the others", async () => {
  assert.equal(await linkTo(cluster.members[1].url), `${cluster.members[1].url}/ui/#/overview`);
  await tab.visit("keys?prefix=a/");
  await cluster.kill(cluster.member);
  await tab.see("No response from");
  assert.equal(await linkTo("conclave-1"), `${cluster.members[1].url}/ui/#/keys?prefix=a/`);
});
