// Changes keys, services and users that conclavectl created, over TLS.

import assert from "node:assert/strict";
import { buffer } from "node:stream/consumers";
import { after, afterEach, before, test } from "node:test";
import { launch, Tab } from "./support/browser.js";
import { Cluster, decode, directory, encode, PASSWORD } from "./support/cluster.js";

let browser, cluster, tab;

before(async () => {
  browser = await launch();
  cluster = await Cluster.start({ size: 1, tls: true });
  await cluster.enableAuth();
  tab = await Tab.open(browser, cluster, { permissions: ["clipboard-read", "clipboard-write"] });
  await tab.visit("keys");
  await tab.logIn("root");
  await tab.see("No keys here");
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.stop()]));

const ctl = (line) => cluster.ctl(line.split(" "));
const stored = async (key) => decode((await cluster.get(key)).value);
const draft = () => tab.page.locator("textarea").inputValue();

async function edit(key, value, ...flags) {
  await cluster.ctl(["put", key, ...flags], value);
  await tab.visit(`key?key=${key}`);
  await tab.click("Edit");
}

async function save() {
  await tab.click("Save");
  await tab.see("Modified at revision");
}

test("text in any language keeps its line ends and byte order mark", async () => {
  const values = ["\ufeff[db]\r\nport=5432\r\n", "a\rport=5432\r\n\u0645\u06cc\u200c\u0631\u0648\u062f\n👩\u200d💻"];
  for (const [index, value] of values.entries()) {
    await edit(`text/${index}`, value);
    await tab.fill("Value", (await draft()).replace("5432", "6432"));
    await save();
    assert.equal(await stored(`text/${index}`), value.replace("5432", "6432"));
  }
  await tab.click("Edit");
  await tab.page.getByLabel("Line ends").selectOption("LF");
  await save();
  assert.match(await stored("text/1"), /^a\nport=6432\n/);
});

test("JSON is formatted without loss, and broken JSON needs a confirmation", async () => {
  await edit("json", '{"id":9007199254740993}\r\n');
  await tab.click("Format JSON");
  await save();
  assert.equal(await stored("json"), '{\r\n  "id": 9007199254740993\r\n}\r\n');
  await tab.click("Edit");
  await tab.fill("Value", '"id": 1}');
  await tab.click("Save");
  await tab.page.getByLabel("although it is not JSON").check();
  assert.equal((await cluster.get("json")).version, "2");
  await save();
  await tab.click("Copy");
  await tab.see("Copied");
  assert.equal(await tab.page.evaluate(() => navigator.clipboard.readText()), '"id": 1}');
});

test("a file is uploaded with a time to live, and downloaded unchanged", async () => {
  const bytes = Buffer.from(Array.from({ length: 256 }, (_, byte) => byte));
  await tab.visit("new-key?prefix=files/");
  await tab.fill("Name", "table.bin");
  await tab.fill("Time to live", "900");
  await tab.fill("Value", "typed");
  await tab.page.locator("[type=file]").setInputFiles({ name: "any", mimeType: "text/plain", buffer: bytes });
  await tab.click("Discard");
  await save();
  const { value, lease } = await cluster.get("files/table.bin");
  assert.equal(value, encode(bytes));
  assert.equal((await cluster.call("lease/timetolive", { ID: lease })).grantedTTL, "900");
  const [download] = await Promise.all([tab.page.waitForEvent("download"), tab.click("Download")]);
  assert.equal(download.suggestedFilename(), "table.bin");
  assert.deepEqual(await buffer(await download.createReadStream()), bytes);
});

test("a draft survives navigation, and only a confirmation discards it", async () => {
  const declineReload = () =>
    Promise.all([
      tab.page.waitForEvent("dialog").then((dialog) => dialog.dismiss()),
      tab.page.evaluate(() => location.reload()),
    ]);
  await edit("draft", "stored");
  await tab.fill("Value", "unsaved");
  await declineReload();
  await tab.follow("Leases");
  await tab.see("Your draft of draft is not saved");
  await declineReload();
  await ctl("put draft meanwhile");
  await tab.page.goBack();
  const slowSave = await tab.intercept("Txn", () => tab.click("Save"));
  await tab.page.locator("textarea:read-only").waitFor();
  await slowSave.continue();
  await tab.see("another client changed");
  await tab.click("Cancel");
  await tab.click("Keep editing");
  assert.equal(await draft(), "unsaved");
  await tab.click("Cancel");
  await tab.click("Discard");
  await tab.see("meanwhile", "pre");
  assert.deepEqual(await tab.texts(".notice"), []);
});

test("a save whose response was lost does not conflict with itself", async () => {
  await edit("retried", "old");
  await tab.fill("Value", "new");
  const lost = await tab.intercept("Txn", () => tab.click("Save"));
  await lost.fetch();
  await lost.fulfill({ status: 504 });
  await tab.see("status 504");
  assert.equal(await stored("retried"), "new");
  await save();
  assert.equal((await cluster.get("retried")).version, "2");
});

test("a different save after a lost response blames no other client", async () => {
  await edit("amended", "old");
  await tab.fill("Value", "new");
  const lost = await tab.intercept("Txn", () => tab.click("Save"));
  await lost.fetch();
  await lost.fulfill({ status: 504 });
  await tab.see("The save may have taken effect");
  await tab.fill("Value", "newer");
  await tab.click("Save");
  await tab.see("your earlier save took effect");
  await tab.page.getByLabel("Replace revision").check();
  await save();
});

test("the old value is neither shown nor editable after a save", async () => {
  await edit("slow", "old");
  await tab.fill("Value", "new");
  const slowRead = await tab.intercept("Range", () => tab.click("Save"));
  const shown = await tab.texts("pre, .page-header .primary");
  await slowRead.continue();
  assert.deepEqual(shown, []);
  await tab.see("new", "pre");
});

test("a lease that ends during an edit is dropped only with consent", async () => {
  const [, lease] = (await ctl("lease grant 900")).split(" ");
  await edit("leased", "value", `--lease=${lease}`);
  await ctl(`lease revoke ${lease}`);
  await tab.click("Save");
  await tab.see("lease ended");
  await tab.page.getByLabel("without a lease").check();
  await save();
  assert.equal((await cluster.get("leased")).lease, undefined);
});

test("a deleted key is restored, and reverted to a version before its deletion", async () => {
  for (const line of ["put old/key first", "put old/key second", "del old/key"]) await ctl(line);
  await tab.visit("keys?prefix=old/&view=deleted");
  await tab.follow("key");
  await tab.click("Restore key");
  await tab.submitDialog();
  await tab.dialogClosed();
  assert.equal(await stored("old/key"), "second");

  await tab.follow("History");
  await tab.see("was created at");
  assert.deepEqual(await tab.texts("ins"), ["second", "second", "first"]);
  await tab.page.getByRole("button", { name: "Revert" }).last().click();
  await tab.see("second", "dialog del");
  await ctl("put old/key unseen");
  await tab.submitDialog();
  await tab.see("unseen", "dialog del");
  await tab.submitDialog();
  await tab.see("first", "pre");
});

test("deletions are listed in pages, within the user's rights, until they are compacted", async () => {
  const list = (request, token) => cluster.callConsole("ListDeletions", request, token);
  const keys = async (request, token) => ((await list(request, token)).deletions ?? []).map(({ key }) => decode(key));
  const prefix = encode("gone/");
  await cluster.putMany(103, (index) => `gone/${100 + index}`);
  const { revision } = (await cluster.call("kv/deleterange", directory("gone/"))).header;
  for (let version = 0; version < 9; version++) await cluster.put("gone/201");
  assert.deepEqual(await keys({ prefix, from: (await list({ prefix })).next }), ["gone/200", "gone/202"]);
  assert.equal((await list({ key: encode("gone/201") })).deletions[0].revision, revision);
  assert.deepEqual(await keys({ key: encode("gone/2011") }), []);

  await cluster.addUser("narrow", { key: encode("gone/150") });
  const token = await cluster.logIn("narrow");
  assert.deepEqual(await keys({}, token), ["gone/150"]);
  assert.deepEqual(await keys({ key: encode("gone/151") }, token), []);

  await ctl(`compaction ${revision}`);
  for (const request of [{ prefix }, { key: encode("gone/150") }]) assert.deepEqual(await keys(request), []);
});

test("services are searched, filtered and deregistered, and a dialog keeps its action", async () => {
  await cluster.putMany(260, (index) => `batch${index}/a`, 128, '{"Addr":"192.0.2.9:80"}');
  await ctl("service register web 192.0.2.1:80 --detach --tag=canary");
  await ctl("service register web 192.0.2.2:80 --detach");
  await tab.visit("services");
  await tab.see("batch0");
  await tab.fill("Search service names", "WE");
  await tab.click("Search");
  await tab.follow("web");
  await tab.click("Start maintenance");
  await ctl("service maintenance web 192.0.2.1:80");
  await tab.see("End maintenance", "button");
  await tab.submitDialog();
  await tab.dialogClosed();

  await tab.visit("services");
  await tab.page.getByLabel("Health").selectOption("maintenance");
  await tab.see("1 maintenance");
  assert.deepEqual(await tab.texts(".entry"), ["web"]);
  await tab.visit("service?name=web&search=canary");
  await tab.click("Deregister");
  await tab.submitDialog();
  await tab.see("No match");
  assert.deepEqual([...new Set((await ctl("service health web")).match(/192\.0\.2\.\d/g))], ["192.0.2.2"]);
});

test("plain records are deregistered, also under an exposed prefix, and other keys stay", async () => {
  await cluster.hold("source/", ["service", "register", "source", "192.0.2.1:80"]);
  // The running client would restore its own record, so this uses a copy.
  await cluster.put("plain/a", await stored("source/192.0.2.1:80"));
  await ctl('put legacy/b {"Addr":"192.0.2.2:80"}');
  await ctl("put plain/b unrelated");
  await ctl("service expose plain --prefix=legacy/");
  for (const [address, key] of [
    ["192.0.2.1", "plain/a"],
    ["192.0.2.2", "legacy/b"],
  ]) {
    await tab.visit(`service?name=plain&search=${address}`);
    await tab.click("Deregister");
    await tab.submitDialog();
    await tab.see("No match");
    assert.equal(await cluster.get(key), undefined);
  }
  assert.equal(await stored("plain/b"), "unrelated");
});

test("a framework's record is shown without a way to change it", async () => {
  await ctl("put order.rpc/7587889 192.0.2.1:8080");
  await ctl("service expose order.rpc --format=address");
  await tab.visit("service?name=order.rpc");
  await tab.see(/192\.0\.2\.1:8080.*its framework keeps this record/s, "tr");
  assert.equal(await tab.page.getByRole("button", { name: /Deregister|maintenance/ }).count(), 0);
});

test("a supervised program that is starting or failing is shown with its reason", async () => {
  const report = (address, absence, reason) =>
    cluster.call("conclave/registry/reportabsence", {
      key: encode(`supervised/${address}`),
      record: encode(JSON.stringify({ Addr: address })),
      absence,
      reason,
    });
  const reportBoth = () =>
    Promise.all([report("192.0.2.1:80", "FAILING", "HTTP 503"), report("192.0.2.2:80", "STARTING", "HTTP 404")]);
  // A report expires, so it is repeated as a supervisor does.
  await reportBoth();
  const renewals = setInterval(reportBoth, 2_000);
  try {
    await tab.visit("services?search=supervised");
    await tab.see(/1 starting.*1 critical.*0 of 2/s, "tr");
    await tab.visit("service?name=supervised&health=starting");
    await tab.see(/program: starting.*HTTP 404/s, "tr");
    await tab.visit("service?name=supervised&health=critical");
    await tab.see(/program: critical.*HTTP 503/s, "tr");
    await tab.click("Start maintenance");
    await tab.submitDialog();
    await tab.see("No match");
  } finally {
    clearInterval(renewals);
  }
});

test("a slow save keeps a newer draft of the key", async () => {
  await edit("late", "stored");
  await tab.fill("Value", "first");
  const slowSave = await tab.intercept("Txn", () => tab.click("Save"));
  await tab.follow("Leases");
  await tab.follow("Continue editing");
  await tab.fill("Value", "second");
  await tab.follow("Leases");
  await tab.see("Your draft of late is not saved");
  const [response] = await Promise.all([tab.page.waitForResponse("**/api/Txn"), slowSave.continue()]);
  await response.finished();
  await tab.follow("Continue editing");
  assert.equal(await draft(), "second");
  await tab.click("Cancel");
  await tab.click("Discard");
});

test("a new key's lease is revoked after a refusal, and kept after a lost response", async () => {
  await ctl("quota set small/ --bytes=100");
  await tab.visit("new-key?prefix=small/");
  await tab.fill(/^Name/, "key");
  await tab.fill("Time to live", "900");
  await tab.fill("Value", "x".repeat(200));
  const refused = await tab.intercept("Txn", () => tab.click("Save"));
  const { lease } = refused.request().postDataJSON().success[0].request_put;
  await refused.continue();
  await tab.see("quota", ".notice");
  assert.equal((await cluster.call("lease/timetolive", { ID: lease })).TTL, "-1");

  await tab.fill("Value", "fits");
  const lost = await tab.intercept("Txn", () => tab.click("Save"));
  await lost.fetch();
  await lost.fulfill({ status: 504 });
  await tab.see("status 504");
  await tab.click("Save");
  await tab.see("An earlier attempt may have saved it");
  assert.equal(await stored("small/key"), "fits");
  await tab.click("Cancel");
  await tab.click("Discard");
});

test("a permission for all keys is replaced only with consent", async () => {
  await ctl("role add wide");
  await cluster.ctl(["role", "grant-permission", "wide", "--from-key", "readwrite", ""]);
  await tab.visit("role?name=wide");
  await tab.click("Grant permission");
  await tab.submitDialog();
  await tab.see("Enter a key or prefix");
  await tab.page.getByLabel("Applies to").selectOption("all");
  await tab.submitDialog();
  await tab.see('already has "Read and write"');
  await tab.page.getByLabel("Replace").check();
  await tab.submitDialog();
  await tab.see(/^Read$/, "td .badge");
});

test("internal keys, and ordinary keys that block a lock, are pointed out", async () => {
  await tab.visit("key?key=/consul/~state/meta/app");
  await tab.see("internal records");
  await cluster.put("blocked/config");
  // Conclave's own clients are refused here. etcd's mutex writes this key, and waits.
  const lease = await cluster.grant();
  await cluster.put(`blocked/${BigInt(lease).toString(16)}`, "", lease);
  await tab.visit("lock?name=blocked");
  await tab.see("blocked/config has no lease");
});

test("a user is offered only the actions that its roles allow", async () => {
  const lease = await cluster.grant();
  for (const value of ["one", "two"]) await cluster.put("api/note", value, lease);
  await ctl("service register api 192.0.2.1:80 --detach");
  await cluster.addUser("app", { permType: "READWRITE", ...directory("app/") });
  await ctl("user add machine --no-password");
  await assert.rejects(cluster.ctl(["user", "passwd", "machine", "--interactive=false"], PASSWORD), /--no-password/);
  await tab.visit("user?name=machine");
  await tab.see("Certificate or token only");
  await tab.click("Log out");
  await tab.logIn("machine");
  await tab.see("has no password");
  await tab.logIn("app");
  await tab.follow("Services");
  await tab.see("No services that you may read");

  await ctl("role grant-permission app --prefix read api/");
  const views = [
    ["keys?prefix=app/", "No keys here", ["Delete prefix", "New key"]],
    ["keys?prefix=api/", "note", []],
    ["key?key=api/note&view=history", "was created", ["Show value"]],
    [`lease?id=${BigInt(lease).toString(16)}`, "api/note", []],
    ["service?name=api", "192.0.2.1", []],
  ];
  for (const [route, text, actions] of views) {
    await tab.visit(route);
    await tab.see(text, "main");
    assert.deepEqual(await tab.texts("main .actions > :not(select, label)"), actions, route);
  }
  await ctl("role grant-permission app --prefix readwrite */");
  await tab.click("Deregister");
  await tab.submitDialog();
  await tab.see("No instances");
});
