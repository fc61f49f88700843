// Uses every page as root, on three members with example data.

import assert from "node:assert/strict";
import { after, afterEach, before, test } from "node:test";
import axe from "axe-core";
import { LAPTOP, launch, PHONE, Tab } from "./support/browser.js";
import { Cluster, decode, directory, encode, PASSWORD, until } from "./support/cluster.js";
import { enqueue, MARKUP, populate, register, TOUR } from "./support/example.js";

let browser, cluster, tab;

before(async () => {
  browser = await launch();
  cluster = await Cluster.start();
  await populate(cluster);
  tab = await Tab.open(browser, cluster);
  await tab.visit("overview");
  await tab.logIn("root");
  await tab.see("Members");
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.stop()]));

test("every page is accessible in both themes and fits a phone", async () => {
  const { page } = tab;
  await page.evaluate(axe.source);
  const violations = (runOnly) =>
    page.evaluate(async (runOnly) => {
      const { violations } = await window.axe.run({ runOnly, preload: false, resultTypes: ["violations"] });
      return violations.flatMap(({ id, nodes }) => nodes.map(({ html }) => `${id}: ${html}`));
    }, runOnly);
  const overflowing = () =>
    [...document.querySelectorAll("html, .card, dialog")]
      .filter((box) => box.scrollWidth > box.clientWidth)
      .map((box) => `overflow: ${box.textContent.slice(0, 60)}`);
  const problems = [];
  for (const [name, open] of Object.entries(TOUR)) {
    await open(tab, cluster);
    const found = await violations(["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"]);
    await page.emulateMedia({ colorScheme: "dark" });
    found.push(...(await violations(["color-contrast"])));
    await page.emulateMedia({ colorScheme: "light" });
    for (const viewport of [PHONE, LAPTOP]) {
      await page.setViewportSize(viewport);
      found.push(...(await page.evaluate(overflowing)));
    }
    problems.push(...found.map((problem) => `${name}: ${problem}`));
  }
  assert.deepEqual(problems, []);
});

test("keys are browsed in pages, and a link survives a reload", async () => {
  await tab.visit("keys");
  await tab.follow("jobs/");
  await tab.follow("queued/");
  await tab.see("1099", ".entry");
  assert.equal((await tab.texts(".entry")).length, 100);
  await tab.follow("Next page");
  await tab.see("1100", ".entry");
  await tab.page.reload();
  await tab.see("1199", ".entry");
});

test("the keyboard searches and opens a key, and a dialog returns the focus", async () => {
  const { keyboard } = tab.page;
  await tab.visit("keys");
  await tab.see("jobs/");
  await keyboard.type("/QUEUED/1249\n");
  await tab.see("1 found");
  const tabTo = (text) =>
    until(`${text} has the focus`, async () => {
      await keyboard.press("Tab");
      return (await tab.texts(":focus"))[0] === text;
    });
  await tabTo("jobs/queued/1249");
  await keyboard.press("Enter");
  await tab.see("Created at revision");
  await tabTo("Delete key");
  await keyboard.press("Enter");
  await tab.see("This deletes", "dialog");
  await keyboard.press("Escape");
  await tab.dialogClosed();
  await tab.see("Delete key", "button:focus");
});

test("an edit never overwrites a change that the user has not seen, and keeps the lease", async () => {
  const lease = await cluster.grant();
  await cluster.put("edit/key", "original", lease);
  await tab.visit("key?key=edit/key");
  await tab.click("Edit");
  await tab.fill("Value", "mine");
  for (const theirs of ["first rival", "second rival"]) {
    await cluster.put("edit/key", theirs, lease);
    await tab.click("Save");
    await tab.see(theirs, "ins");
    assert.equal(decode((await cluster.get("edit/key")).value), theirs);
    assert.equal(await tab.page.getByRole("checkbox").isChecked(), false);
    await tab.page.getByRole("checkbox").check();
  }
  await tab.click("Save");
  await tab.see("mine", "pre");
  assert.equal((await cluster.get("edit/key")).lease, lease);
});

test("creating and deleting a key also detect concurrent writes", async () => {
  await cluster.put("create/taken", "theirs");
  await tab.visit("new-key?prefix=create/");
  await tab.fill("Name", "taken");
  await tab.fill("Value", "grüße");
  await tab.click("Save");
  await tab.see("already exists");
  await tab.fill("Name", "ü & 100%?#");
  await tab.click("Save");
  await tab.see("grüße", "pre");
  await cluster.put("create/ü & 100%?#", "changed");
  await tab.click("Delete key");
  await tab.submitDialog();
  await tab.see("was not deleted");
  assert.equal((await cluster.get("create/ü & 100%?#")).version, "2");
});

test("values keep their exact bytes and numbers", async () => {
  for (const [index, value] of ["a\r\nb", "\ufeffmarked", Buffer.from([0xff, 0, 0xc3]), "\n\ttext\n"].entries()) {
    await cluster.put(`bytes/${index}`, value);
    await tab.visit(`key?key=bytes/${index}`);
    await tab.click("Edit");
    await tab.click("Save");
    await tab.see("Version2");
    assert.equal((await cluster.get(`bytes/${index}`)).value, encode(value));
  }
  await cluster.put("bytes/json", '{"id":9007199254740993,"à":"a, \\"b\\": {}"}');
  await tab.visit("key?key=bytes/json");
  assert.equal(await tab.page.locator("pre").textContent(), '{\n  "id": 9007199254740993,\n  "à": "a, \\"b\\": {}"\n}');
});

test("history shows diffs page by page, until compaction ends it", async () => {
  const revisions = [];
  for (let version = 1; version <= 10; version++)
    revisions.push((await cluster.put("history", `same\nvalue ${version}`)).header.revision);
  await cluster.call("kv/compaction", { revision: revisions[1] });
  await tab.visit("key?key=history&view=history");
  await tab.follow("Older versions");
  await tab.see(`before revision ${revisions[1]} were removed by compaction`);
  assert.deepEqual(await tab.texts("del"), ["value 2"]);
  assert.deepEqual(await tab.texts("ins"), ["value 3"]);
  await tab.see("The previous version is gone");
});

test("deleting a prefix shows the count, and spares keys that were not counted", async () => {
  await cluster.putMany(3, (index) => `old/${index}`);
  await cluster.put("old0");
  await tab.visit("keys?prefix=old/");
  await tab.click("Delete prefix");
  await tab.fill("Type the prefix", "old");
  await tab.click("Delete 3 keys");
  await tab.see("not the prefix");
  await cluster.put("old/late");
  await tab.fill("Type the prefix", "old/");
  await tab.click("Delete 3 keys");
  await tab.see("nothing was deleted");
  await tab.click("Delete 4 keys");
  await tab.see("old0", ".entry");
  assert.equal((await cluster.call("kv/range", directory("old/"))).kvs, undefined);
});

test("the live tail misses nothing during a pause, and counts as a watcher", async () => {
  await tab.visit("keys?prefix=tail/&view=tail");
  await tab.see("Live", ".badge");
  const { prefixes } = await cluster.callConsole("Activity");
  assert.equal(prefixes.find(({ prefix }) => decode(prefix) === "tail/").watchers, "1");
  await cluster.put("tail/before");
  await tab.see("tail/before");
  await tab.pauseTail();
  await cluster.put("tail/during");
  await tab.click("Resume");
  await tab.see("tail/during");
  assert.deepEqual(await tab.texts("td a"), ["tail/during", "tail/before"]);
});

test("a lock changes hands, and revoking the lease releases it", async () => {
  const acquire = async (value) =>
    cluster.call("conclave/lock/acquire", {
      name: encode("deploy"),
      session: await cluster.grant(),
      place: 1,
      value: encode(value),
    });
  const first = await acquire("alice");
  const waiting = acquire("bob");
  await tab.visit("locks");
  await tab.follow("deploy");
  await tab.see(/Waiting.*bob/, "tr");
  await tab.see(new RegExp(`Holder.*alice.*Exclusive${first.token}`), "tr");
  await cluster.call("lock/unlock", { key: first.key });
  const second = await waiting;
  await tab.see(new RegExp(`Holder.*bob.*Exclusive${second.token}`), "tr");
  await tab.page.locator("td a").click();
  await tab.click("Revoke lease");
  await tab.see(decode(second.key), "dialog");
  await tab.submitDialog();
  await tab.see(/^Leases$/, "h1");
  assert.equal(await cluster.get(decode(second.key)), undefined);
});

test("a long election value takes no room from the names of locks", async () => {
  await tab.visit("locks");
  const nameColumnWith = async (name, value) => {
    await enqueue(cluster, name, value);
    await tab.see(name, "td");
    return (await tab.page.locator("th").first().boundingBox()).width;
  };
  const usual = await nameColumnWith("brief-value", "v");
  const squeezed = await nameColumnWith("long-value", "v".repeat(100));
  assert.ok(squeezed > 0.9 * usual, `the column shrank from ${usual} to ${squeezed} pixels`);
});

test("an instance is put into maintenance", async () => {
  await tab.visit("service?name=inventory");
  await tab.click("Start maintenance");
  await tab.fill("Reason", "kernel upgrade");
  await tab.submitDialog();
  await tab.see("Maintenance: kernel upgrade");
  await tab.follow("All services");
  await tab.see(/inventory.*1 passing.*1 maintenance/, "tr");
});

test("a new user gets the permissions of a new role", async () => {
  const submit = async (action, fillIn) => {
    await tab.click(action);
    await fillIn?.();
    await tab.submitDialog();
    await tab.dialogClosed();
  };
  await tab.visit("access");
  await submit("Add role", () => tab.fill(/^Name/, "job-reader"));
  await submit("Grant permission", () => tab.fill("Key or prefix", "jobs/"));
  await tab.visit("access");
  await submit("Add user", async () => {
    await tab.fill(/^Name/, "dana");
    await tab.fill("New password", PASSWORD);
    await tab.fill("Repeat the password", "mistyped");
    await tab.submitDialog();
    await tab.see("passwords differ");
    await tab.fill("Repeat the password", PASSWORD);
  });
  await submit("Grant role", () => tab.page.getByRole("combobox").selectOption("job-reader"));
  const token = await cluster.logIn("dana");
  assert.equal((await cluster.call("kv/range", directory("jobs/"), token)).count, "250");
  await tab.follow("job-reader");
  await tab.see("Prefix jobs/");
  await submit("Revoke");
  await assert.rejects(cluster.call("kv/range", directory("jobs/"), token), /permission denied/);
});

test("markup, hidden characters and invalid UTF-8 are shown as text", async () => {
  const name = encodeURIComponent(MARKUP);
  await cluster.put(MARKUP, MARKUP);
  await cluster.put(`${MARKUP}/child`, JSON.stringify({ [MARKUP]: MARKUP }));
  await enqueue(cluster, `locks/${MARKUP}`, MARKUP);
  await cluster.addUser(MARKUP, { key: encode(MARKUP) });
  await register(cluster, "markup", 0, "PASSING", { meta: { note: MARKUP } });
  await cluster.call("conclave/registry/setcheck", {
    service: "markup",
    id: "markup-0",
    status: "WARNING",
    output: MARKUP,
  });
  const views = {
    keys: "td",
    [`key?key=${name}`]: "pre",
    [`key?key=${name}/child`]: ".json-name",
    [`key?key=${name}&view=history`]: "ins",
    locks: "td",
    "lock?name=locks/nightly-report": "td",
    [`lock?name=locks/${name}`]: "td",
    leases: "td",
    access: "li",
    [`user?name=${name}`]: "li",
    [`role?name=${name}`]: "td",
    "service?name=markup": "td .muted",
    [`znodes?path=/${name}`]: "pre",
  };
  for (const [route, selector] of Object.entries(views)) {
    await tab.visit(route);
    await tab.see("<img src=x onerror=alert(1)><script>", selector);
    assert.deepEqual(await tab.texts("main img, main script"), [], route);
  }
  await cluster.put(Buffer.concat([Buffer.from("odd/\u202e\n"), Buffer.from([0xff])]), "a\0b");
  await tab.visit("keys?prefix=odd/");
  await tab.follow("\\u{202e}\\n\\xff");
  await tab.see("a\\x00b", "pre");
  for (const name of ["host", "host ", " host"]) await cluster.ctl(["put", `spaces/${name}`, "v"]);
  await tab.visit("keys?prefix=spaces/");
  await tab.see("3 keys");
  assert.deepEqual(await tab.texts(".entry"), ["\\x20host", "host", "host\\x20"]);
});

test("load is attributed to prefixes and users", async () => {
  const token = await cluster.logIn("checkout");
  await tab.visit("load");
  await until("the page shows the requests", async () => {
    await cluster.call("kv/range", { key: encode("inventory/busy/a/b") }, token);
    const rows = await tab.texts("td:first-child");
    return rows.includes("inventory/busy/") && rows.some((row) => /^127\.[\d.]+ json checkout$/.test(row));
  });
});

test("the overview reports alarms and large values with their remedies", async () => {
  const { header } = await cluster.put("large", "x".repeat(600_000));
  await cluster.call("maintenance/alarm", { action: "ACTIVATE", alarm: "NOSPACE", memberID: header.member_id });
  await tab.visit("overview");
  await tab.see("Alarm raised", "h1");
  await tab.see("conclavectl alarm disarm", "code");
  await cluster.call("maintenance/alarm", { action: "DEACTIVATE", alarm: "NOSPACE", memberID: header.member_id });
  // The findings move when the alarm disappears, so a pointer could miss the button.
  await tab.page.getByRole("button", { name: "Check keys too" }).dispatchEvent("click");
  await tab.see('the value of "large" has 600 kB');
});
