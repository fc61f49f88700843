// The lists of the Inspect service: complete, bounded, and limited to the caller's permissions.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { Cluster, decode, directory, encode } from "./support/cluster.js";
import { enqueue } from "./support/example.js";

let cluster;

before(async () => {
  cluster = await Cluster.start({ size: 1, flags: () => ["--max-txn-ops=1000"] });
  await cluster.enableAuth();
});
after(() => cluster?.stop());

async function allPages(method, message, token) {
  const pages = [await cluster.callConsole(method, message, token)];
  while (pages.at(-1).next !== undefined) {
    assert(pages.length < 200, "the cursor does not advance");
    pages.push(await cluster.callConsole(method, { ...message, from: pages.at(-1).next }, token));
  }
  return pages;
}

test("a listing equals the grouped keys that the user may read", async () => {
  const alphabet = ["\0", "/", "a", "\xff"];
  const words = (length) =>
    length === 0 ? [] : alphabet.flatMap((first) => ["", ...words(length - 1)].map((rest) => first + rest));
  const keys = words(3);
  await cluster.putMany(keys.length, (index) => Buffer.from(keys[index], "latin1"));
  const ranges = [
    ["/\0", "//"],
    ["/a/", "/aa"],
    ["a/", "a/a"],
    ["a/\xff", "aa/"],
    ["\xff/a", "\0"],
  ];
  await cluster.addUser("scattered", ...ranges.map(([from, to]) => ({ key: btoa(from), range_end: btoa(to) })));
  const token = await cluster.logIn("scattered");
  const readable = keys.filter((key) => ranges.some(([from, to]) => key >= from && (to === "\0" || key < to)));
  for (const prefix of ["", "a/", ...alphabet]) {
    for (const separator of ["", "/", "\xff", "a/"]) {
      const expected = new Map();
      for (const key of readable.filter((key) => key.startsWith(prefix))) {
        const at = separator ? key.indexOf(separator, prefix.length) : -1;
        const name = at < 0 ? key : key.slice(0, at + separator.length);
        expected.set(name, (expected.get(name) ?? 0) + Number(at >= 0));
      }
      const pages = await allPages("ListKeys", { prefix: btoa(prefix), separator: btoa(separator), limit: 3 }, token);
      const listed = pages.flatMap(({ entries = [] }) =>
        entries.map(({ key, descendants = 0 }) => [atob(key), Number(descendants)]),
      );
      assert.deepEqual(listed, [...expected], JSON.stringify({ prefix, separator }));
      assert(pages.every(({ next }) => !next || readable.includes(atob(next))));
    }
  }
});

test("a call examines and returns a bounded number of keys", async () => {
  await cluster.putMany(50_100, (index) => `many/keys/${100_000 + index}`, 1000);
  const prefix = encode("many/");
  const tree = await cluster.callConsole("ListKeys", { prefix, separator: encode("/") });
  assert.deepEqual([tree.examined, tree.entries[0].descendants], ["1", "50100"]);
  assert.equal((await cluster.callConsole("ListKeys", { prefix, limit: 100_000 })).entries.length, 200);
  const search = await allPages("ListKeys", { prefix, contains: encode("150099") });
  assert.deepEqual(
    search.map(({ examined, entries = [] }) => [examined, entries.length]),
    [
      ["50000", 0],
      ["100", 1],
    ],
  );
  await assert.rejects(cluster.callConsole("ListKeys", { contains: encode("x".repeat(257)) }), /limited to 256 bytes/);
});

test("leases and locks are paged, and hidden from users that may not read their keys", async () => {
  const own = await enqueue(cluster, "mine/lock", "me");
  const others = await Promise.all(Array.from({ length: 110 }, (_, index) => enqueue(cluster, `theirs/${index}`)));
  await cluster.put("mine/attached", "", others[0]);
  await cluster.call("lease/grant", { ID: "-5", TTL: 3600 });
  await cluster.addUser("mine", directory("mine/"));
  const token = await cluster.logIn("mine");
  const leases = async (token) =>
    (await allPages("ListLeases", {}, token)).flatMap(({ leases = [] }) => leases.map(({ id }) => id));
  const locks = async (token) =>
    (await allPages("ListLocks", {}, token)).flatMap(({ locks = [] }) => locks.map(({ prefix }) => decode(prefix)));
  assert.deepEqual((await leases()).sort(), ["-5", own, ...others].sort());
  assert.equal(new Set(await locks()).size, 111);
  assert.deepEqual([await leases(token), await locks(token)], [[own], ["mine/lock/"]]);
  assert.equal((await cluster.callConsole("ListLeases", { id: others[0] }, token)).leases, undefined);
  assert.equal((await cluster.callConsole("ListLocks", { prefix: encode("theirs/1/") }, token)).locks, undefined);
  for (const method of ["Activity", "Overview"])
    await assert.rejects(cluster.callConsole(method, { inspect_keys: true }, token), /permission denied/);
});

test("all readers at the head of a queue hold a shared lock", async () => {
  const session = await cluster.grant();
  for (const place of [1, 2])
    await cluster.call("conclave/lock/acquire", { name: encode("table"), session, place, shared: true });
  await enqueue(cluster, "table", "writer");
  const [{ holders, length }] = (await cluster.callConsole("ListLocks", { prefix: encode("table/") })).locks;
  assert.deepEqual([holders, length], ["2", "3"]);
});
