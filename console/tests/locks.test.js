// What the pages of locks and leases say about holders, and how they release a lock.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import { LAPTOP, launch, PHONE, Tab } from "./support/browser.js";
import { Cluster, decode, directory, encode, freeAddress, request, until } from "./support/cluster.js";
import { enqueue } from "./support/example.js";
import { lockAs } from "./support/lock-session.js";

let browser;
let cluster;
let consulUrl;
let tab;

before(async () => {
  consulUrl = `http://${await freeAddress()}`;
  const flags = (index) => (index === 0 ? [`--listen-consul-urls=${consulUrl}`] : ["--console=read-only"]);
  [cluster, browser] = await Promise.all([Cluster.start({ size: 2, flags }), launch()]);
  tab = await Tab.open(browser, cluster);
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.stop()]));

const hex = (lease) => BigInt(lease).toString(16);
const client = (number) => ({ host: `host-${number}.example`, pid: 100 + number, program: "worker" });
const keysOf = async (name) => (await cluster.call("kv/range", directory(`${name}/`))).kvs ?? [];
const locksAsJson = async (...name) =>
  (await cluster.ctl(["locks", ...name, "-w=json"])).trim().split("\n").map(JSON.parse);
const consul = async (method, path, body) =>
  JSON.parse((await request(`${consulUrl}/v1/${path}`, { method, body })).body);
const consulSession = async (Name) => (await consul("PUT", "session/create", JSON.stringify({ Name }))).ID;

async function putLeased(lease, keys) {
  for (let first = 0; first < keys.length; first += 100) {
    const success = keys.slice(first, first + 100).map((key) => ({ request_put: { key: encode(key), lease } }));
    await cluster.call("kv/txn", { success });
  }
}

test("a semaphore of three has three holders, and a mutex has one", async () => {
  for (const number of [1, 2, 3, 4]) {
    await lockAs(cluster.members[number % 2], "", "pool", client(number), "", 3);
    await lockAs(cluster.members[number % 2], "", "single", client(number));
  }
  await tab.visit("locks");
  await tab.see(/pool.*3 holders/, "tr");
  // A busy member may report its clients too late for one response.
  const shows = async (selector, expected) => String(await tab.texts(selector)) === expected;
  await until("the waiters are counted", () => shows("[data-title=Waiting]", "1,3"));
  const counts = /pool.*│ +1 │ +3 │\n.*single.*│ +3 │ +1 │/;
  await until("conclavectl counts the same", async () => counts.test(await cluster.ctl(["locks"])));
  await tab.follow("pool");
  await until("three entries hold", () => shows("td .badge", "Holder,Holder,Holder,Waiting"));
});

test("a client that reports nothing is not called a waiter if it may have a permit", async () => {
  const session = await cluster.grant();
  for (const place of [1, 2])
    await cluster.call("conclave/lock/acquire", { name: encode("quiet"), session, place, holders: 2 });
  await tab.visit("locks");
  await tab.see(/quiet.*at most 1/, "tr");
  await tab.follow("quiet");
  await tab.see("Waiting, or has a permit");
  assert.match(await cluster.ctl(["locks", "quiet"]), /waits, or has a permit/);
});

test("a release names the holder, and deletes only its key", async () => {
  for (const number of [1, 2]) await lockAs(cluster.member, "", "deploy", client(number));
  const holder = (await keysOf("deploy")).toSorted((a, b) => a.create_revision - b.create_revision)[0];
  await cluster.put("beside-deploy", "", holder.lease);
  await tab.visit("lock?name=deploy");
  await tab.click("Release");
  await tab.see(/worker on host-1.example.*Process 101.*may still be working/, "dialog");
  await tab.submitDialog();
  await tab.see(/Holder.*host-2/, "tr");
  assert.equal(await cluster.get(decode(holder.key)), undefined);
  assert.ok(await cluster.get("beside-deploy"));
});

test("a release is refused if the holder has taken the lock again since the dialog opened", async () => {
  const lease = await enqueue(cluster, "again", "first turn");
  const key = `again/${hex(lease)}`;
  await tab.visit("lock?name=again");
  await tab.click("Release");
  await cluster.call("kv/deleterange", { key: encode(key) });
  await cluster.put(key, "second turn", lease);
  await tab.see("second turn", "td");
  await tab.see(/unknown.*first turn/, "dialog");
  await tab.submitDialog();
  await tab.see("released nothing", "dialog");
  await tab.click("Cancel");
  assert.ok(await cluster.get(key));
});

test("no release is offered for ordinary data, or in a read-only console", async () => {
  await cluster.put("data/instance", "", await cluster.grant());
  await tab.visit("lock?name=data");
  await tab.see("data/instance is not a lock key");
  assert.deepEqual(await tab.texts("td button"), []);

  await enqueue(cluster, "viewed", "someone");
  const viewer = await Tab.open(browser, cluster, { base: `${cluster.members[1].url}/ui/` });
  await viewer.visit("lock?name=viewed");
  await viewer.see("someone");
  assert.deepEqual(await viewer.texts("td button"), []);
  await viewer.close();
});

test("a Consul lock without a TTL is found by name, and released", async () => {
  const [holder, waiter] = [await consulSession("migrator"), await consulSession("next")];
  for (const key of ["db/leader", "db/leader2", "job/.lock"])
    await consul("PUT", `kv/${key}?acquire=${holder}`, "kept");
  assert.match(await cluster.ctl(["locks", "job"]), /job\/\.lock.*migrator.*no TTL/);
  assert.match(await cluster.ctl(["locks"]), /db\/leader2/);
  const named = await locksAsJson("db/leader");
  assert.deepEqual(
    named.map((lock) => [lock.name, lock.consul_session.id]),
    [["db/leader", holder]],
  );

  await tab.visit("lock?name=db/leader");
  await tab.see(/migrator.*No TTL/, "tr");
  assert.deepEqual(await tab.texts(".empty"), []);
  const [{ ModifyIndex }] = await consul("GET", "kv/db/leader");
  const blocked = consul("GET", `kv/db/leader?index=${ModifyIndex}`);
  await tab.click("Release");
  await tab.see(/migrator on .*may still be working/, "dialog");
  await tab.submitDialog();
  await tab.see("No holder found");
  const [{ Session, Value }] = await blocked;
  assert.deepEqual([Session, decode(Value)], [undefined, "kept"]);
  assert.equal((await consul("GET", "kv/db/leader2"))[0].Session, holder);

  // The end of the former holder's session must not take the lock from the next one.
  assert.equal(await consul("PUT", `kv/db/leader?acquire=${waiter}`), true);
  await consul("PUT", `session/destroy/${holder}`);
  assert.equal((await consul("GET", "kv/db/leader"))[0].Session, waiter);
});

test("a Consul lock that has changed hands since the dialog opened stays locked", async () => {
  const [first, second] = [await consulSession("first"), await consulSession("second")];
  await consul("PUT", `kv/moved?acquire=${first}`);
  await tab.visit("lock?name=moved");
  await tab.click("Release");
  await consul("PUT", `kv/moved?release=${first}`);
  await consul("PUT", `kv/moved?acquire=${second}`);
  await tab.submitDialog();
  await tab.see("released nothing", "dialog");
  await tab.click("Cancel");
  assert.equal((await consul("GET", "kv/moved"))[0].Session, second);
});

test("a Consul lock is released in a full store", async (context) => {
  await consul("PUT", `kv/full?acquire=${await consulSession("holder")}`);
  const alarm = { alarm: "NOSPACE", memberID: (await cluster.put("last")).header.member_id };
  await cluster.call("maintenance/alarm", { action: "ACTIVATE", ...alarm });
  context.after(() => cluster.call("maintenance/alarm", { action: "DEACTIVATE", ...alarm }));
  await tab.visit("lock?name=full");
  await tab.click("Release");
  await tab.submitDialog();
  await tab.see("The lock was released");
  assert.equal((await consul("GET", "kv/full"))[0].Session, undefined);
});

test("a name with a final slash or space leads to the lock, and locks below a name are not its holders", async () => {
  for (const name of ["jobs/a", "jobs/b"]) await lockAs(cluster.member, "", name, client(1));
  for (const name of ["jobs/a/", "jobs/a%20"]) {
    await tab.visit(`lock?name=${name}`);
    await tab.follow("jobs/a");
    await tab.see("Holder", "td");
  }
  await tab.visit("lock?name=jobs");
  await tab.see("No client holds a lock with exactly this name");
  assert.deepEqual(await tab.texts(".rows .entry"), ["jobs/a", "jobs/b"]);
  assert.deepEqual(await tab.texts("td"), []);
});

test("on a phone, no cell of a lock page runs over the next", async (context) => {
  await lockAs(cluster.member, "", "narrow", client(1));
  await tab.page.setViewportSize(PHONE);
  context.after(() => tab.page.setViewportSize(LAPTOP));
  for (const route of ["locks", "lock?name=narrow"]) {
    await tab.visit(route);
    await tab.see("host-1", "td");
    const overflowing = (cells) =>
      cells.filter((td) => td.scrollWidth > td.clientWidth + 1).map((td) => td.textContent);
    assert.deepEqual(await tab.page.locator("td").evaluateAll(overflowing), [], route);
  }
});

test("a lease is found by a key or by its ID, and its dialog fits the screen", async () => {
  const lease = await cluster.grant();
  await putLeased(
    lease,
    Array.from({ length: 250 }, (_, index) => `agents/${100 + index}/state`),
  );
  await cluster.putMany(150, (index) => `a/349/${index}`);
  await cluster.call("lease/grant", { ID: "-5", TTL: 3600 });
  const find = async (text, expected) => {
    await tab.visit("leases");
    await tab.fill("Key or lease ID", text);
    await tab.click("Find");
    await tab.see(/^Key$/, "th");
    assert.deepEqual(await tab.texts("[data-title=Lease]"), [expected], text);
  };
  await find("fffffffffffffffb", "-5");
  for (const text of ["agents/349/state", "/349/", lease, ` ${hex(lease)} `]) await find(text, hex(lease));

  await tab.follow(hex(lease));
  await tab.click("Revoke lease");
  await tab.see("and 245 more", "dialog");
  const { y, height } = await tab.page.locator("dialog .primary").boundingBox();
  assert.ok(y + height < LAPTOP.height);
  await tab.click("Cancel");
  await tab.visit("leases?search=nowhere");
  await tab.see("No lease found");
});

test("the list says when a lease has more locks than it shows", async () => {
  const lease = await cluster.grant();
  const keys = Array.from({ length: 201 }, (_, index) => `many/${100 + index}/${hex(lease)}`);
  await putLeased(lease, keys.slice(0, 200));
  assert.equal((await cluster.callConsole("ListLocks")).cut_leases, undefined);
  await putLeased(lease, keys.slice(200));
  await tab.visit("locks");
  await tab.see(`This list is cut, because lease ${hex(lease)}`);
  await tab.visit("lock?name=many/300");
  await tab.see("Holder", "td");
});
