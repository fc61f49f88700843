// The pages for keys during an incident: tails that fall behind, large values, conflicts and mistaken deletions.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { buffer } from "node:stream/consumers";
import { after, afterEach, before, beforeEach, test } from "node:test";
import { promisify } from "node:util";
import { launch, Tab } from "./support/browser.js";
import { Cluster, decode, directory, encode, PASSWORD, PROGRAMS, until } from "./support/cluster.js";

let browser, cluster, tab;

before(async () => {
  browser = await launch();
  cluster = await Cluster.start({ size: 1 });
  await cluster.enableAuth();
});
beforeEach(async () => {
  tab = await Tab.open(browser, cluster);
  await tab.visit("keys?prefix=empty/");
  await tab.logIn("root");
  await tab.see("No keys here");
});
afterEach(() => tab.close());
after(() => Promise.all([browser?.close(), cluster?.stop()]));

const count = async (prefix) => Number((await cluster.call("kv/range", directory(prefix))).count ?? 0);
const lines = (length) => Array.from({ length }, (_, index) => `setting.${index} = some value\n`).join("");

function runCommand(command) {
  const env = {
    PATH: `${PROGRAMS}:${process.env.PATH}`,
    CONCLAVECTL_ENDPOINTS: cluster.member.url,
    CONCLAVECTL_USER: `root:${PASSWORD}`,
    CONCLAVECTL_COMMAND_TIMEOUT: "60s",
    CONCLAVECTL_DIAL_TIMEOUT: "60s",
  };
  return promisify(execFile)("bash", ["-c", `${command} --yes`], { env });
}

async function openTail(prefix) {
  await tab.visit(`keys?prefix=${prefix}&view=tail`);
  await tab.see("Live", ".badge");
}

test("the tail stops when its user loses the permission, and resumes when it is back", async () => {
  await cluster.addUser("app", directory("app/"));
  await tab.click("Log out");
  await tab.logIn("app");
  await tab.see("No keys here");
  await openTail("app/");
  await cluster.call("auth/user/revoke", { name: "app", role: "app" });
  await cluster.put("app/secret");
  await tab.see("do not have the permission");
  assert.deepEqual(await tab.texts("main .badge"), ["Stopped"]);
  await cluster.call("auth/user/grant", { user: "app", role: "app" });
  await tab.click("Resume");
  await tab.see("app/secret", "td");
});

test("the tail reads a large backlog, survives a visit to a key, and marks missing rows", async () => {
  await openTail("busy/");
  await tab.pauseTail();
  await cluster.putMany(400, (index) => `busy/${index}`, 20, "v".repeat(30_000));
  await tab.click("Resume");
  await tab.see("busy/399", "td");
  await tab.see("Live", ".badge");
  await tab.follow("busy/399");
  await tab.see("Modified at revision");
  await cluster.put("busy/away");
  await tab.page.goBack();
  await tab.see("busy/away", "td");
  assert.equal((await tab.texts("td a")).length, 401);

  await tab.pauseTail();
  await cluster.put("busy/lost");
  await cluster.call("kv/compaction", { revision: (await cluster.put("other")).header.revision });
  await tab.click("Resume");
  await tab.see("changes may be missing");
  await cluster.putMany(600, (index) => `busy/small/${index}`);
  await tab.see("dropped 2 older rows");
  await tab.see(/was compacted.*Gap/, "tr");
});

test("the tail of a frozen member is not live", async () => {
  await tab.page.clock.install();
  await tab.page.reload();
  await openTail("frozen/");
  cluster.member.process.kill("SIGSTOP");
  try {
    await until("the tail reports the silence", async () => {
      await tab.page.clock.fastForward(3000);
      return (await tab.texts("main .badge")).includes("No response");
    });
    await tab.see("Status unknown", ".sidebar");
  } finally {
    cluster.member.process.kill("SIGCONT");
  }
  await cluster.put("frozen/later");
  await tab.see("frozen/later", "td");
  await tab.see("Live", ".badge");
});

test("a conflict shows a change at the end of a large znode", async () => {
  const data = lines(3300);
  await cluster.callConsole("EditZnode", { action: "CREATE", path: "/large", data: encode(data) });
  await tab.visit("znodes?path=/large");
  await tab.click("Edit");
  await tab.page.locator("textarea").press("Control+Home");
  await tab.page.keyboard.insertText("mine\n");
  const { mzxid } = (await cluster.callConsole("Znodes", { path: "/large" })).node;
  await cluster.callConsole("EditZnode", {
    action: "SET_DATA",
    path: "/large",
    data: encode(`${data}theirs\n`),
    mzxid,
  });
  await tab.click("Save");
  await tab.see("Their change");
  assert.deepEqual(await tab.texts("ins, del"), ["theirs", "mine"]);
  const [download] = await Promise.all([tab.page.waitForEvent("download"), tab.click("Download theirs")]);
  assert.equal(String(await buffer(await download.createReadStream())), `${data}theirs\n`);
});

test("a history shows changes deep in a long line, in binary data, and among many others", async () => {
  const history = async (key, ...values) => {
    for (const value of values) await cluster.put(key, value);
    await tab.visit(`key?key=${key}&view=history`);
    await tab.see("Version 2");
    return tab.page.locator(".diff").first();
  };
  const half = "é".repeat(100_000);
  const long = await history("long", `${half}old${half}`, `${half}new${half}`);
  assert.match(await long.locator("ins").textContent(), /^…é+newé+…$/);

  const zeros = "\0".repeat(200_000);
  const binary = await history("binary", `${zeros}old`, `${zeros}new`);
  assert.match(await binary.locator("ins").textContent(), /^030d40 {2}6e 65 77/);

  const many = await history("many", "first\n", `first\n${lines(700)}`);
  await many.getByRole("button", { name: "Show more" }).click();
  await tab.see("setting.350 ", "ins");
});

test("a large value opens without a text area, and is replaced by a file", async () => {
  for (const value of [Buffer.from(lines(48_000)), Buffer.from("a\n".repeat(65_000)), Buffer.alloc(50_000, 0xfe)]) {
    await cluster.put("large", value);
    await tab.visit("key?key=large");
    await tab.click("Edit");
    await tab.see("too large to edit here");
    assert.equal(await tab.page.locator("textarea").count(), 0);
    const [download] = await Promise.all([tab.page.waitForEvent("download"), tab.click("Download")]);
    assert(value.equals(await buffer(await download.createReadStream())));

    const changed = Buffer.concat([Buffer.from("uploaded"), value]);
    await tab.page.locator("[type=file]").setInputFiles({ name: "any", mimeType: "text/plain", buffer: changed });
    await tab.see("uploaded", "pre");
    await tab.click("Save");
    await tab.see("Modified at revision");
    assert((await cluster.get("large")).value === encode(changed));
  }
});

test("mixed line ends can be chosen again", async () => {
  await cluster.put("mixed", "a\r\nb\n");
  await tab.visit("key?key=mixed");
  await tab.click("Edit");
  for (const choice of ["LF", "Mixed"]) await tab.page.getByLabel("Line ends").selectOption(choice);
  await tab.click("Save");
  await tab.see("Version2");
  assert.equal(decode((await cluster.get("mixed")).value), "a\r\nb\n");
});

test("a search in a directory finds a full name, and searches deleted keys beyond their first page", async () => {
  await cluster.putMany(250, (index) => `shop/eu/item${index}`);
  await cluster.put("shop/eu/old-item249");
  const search = async (view, text) => {
    await tab.visit(`keys?prefix=shop/eu/${view}`);
    await tab.fill("Search key names", text);
    await tab.click("Search");
    await until("the results are listed", async () => [1, 2].includes((await tab.texts(".entry")).length));
    return tab.texts(".entry");
  };
  assert.deepEqual(await search("", "shop/eu/item249"), ["item249"]);
  assert.deepEqual(await search("", "EU/item249"), ["item249"]);
  assert.deepEqual(await search("", "item249"), ["item249", "old-item249"]);
  const { revision } = (await cluster.call("kv/deleterange", directory("shop/"))).header;
  assert.deepEqual(await search("&view=deleted", "shop/eu/item99"), ["item99"]);
  assert.deepEqual(await tab.texts(".command"), [`conclavectl revert --undo=${revision} shop/eu/item99`]);

  // A later, smaller deletion does not take the place of the mistake.
  await cluster.put("shop/eu/a");
  await cluster.call("kv/deleterange", { key: encode("shop/eu/a") });
  await tab.visit("keys?prefix=shop/eu/&view=deleted");
  await tab.see("item0", "td");
  assert.deepEqual(await tab.texts(".command"), [`conclavectl revert --undo=${revision} --prefix=shop/eu/`]);
  await tab.see("covers 251 keys, of which this page lists 99");
});

test("the latest deletion is in view and found behind a large one, and its command restores only it", async () => {
  await cluster.putMany(10_100, (index) => `team/bulk/${index}`, 128, "");
  await cluster.put("team/last", "kept");
  await cluster.addUser("team", { permType: "READWRITE", ...directory("team/") });
  await cluster.call("kv/deleterange", directory("team/bulk/"));
  await tab.click("Log out");
  await tab.logIn("team");
  await tab.see("No keys here");
  await tab.visit("key?key=team/last");
  await tab.click("Delete key");
  await tab.submitDialog();
  await tab.follow("Restore it");
  await tab.see("Restore key", "button");

  await tab.visit("keys?view=deleted");
  await tab.see("covers 10,100 keys");
  assert.equal((await tab.texts(".entry"))[0], "team/last");
  assert.match((await tab.texts(".command"))[0], / --prefix=team\/bulk\/$/);
  await tab.visit("keys?view=deleted&search=LAST");
  await tab.see("covers 1 listed key");
  await runCommand(await tab.page.locator(".command").innerText());
  assert.equal(await count("team/"), 1);
});

test("a repeated search looks again, and ignores a pasted space", async () => {
  await tab.fill("Search key names", "late ");
  await tab.click("Search");
  await tab.see("No matching keys");
  const lease = await cluster.grant();
  await cluster.put("empty/late", "", lease);
  await tab.click("Search");
  await tab.see("1 found");

  await tab.visit("leases?search=empty/late");
  await tab.see("empty/late", "td");
  await cluster.call("lease/revoke", { ID: lease });
  await tab.click("Find");
  await tab.see("No lease found");
});

test("a quiet tail has no gap after a compaction of other keys", async () => {
  // The page's own stream shows when the member has confirmed a revision.
  await tab.page.evaluate(() => {
    const parse = JSON.parse;
    JSON.parse = (text) => {
      const message = parse(text);
      window.confirmedRevision = message?.result?.header.revision ?? window.confirmedRevision;
      return message;
    };
  });
  await openTail("quiet/");
  await cluster.put("other");
  const { revision } = (await cluster.put("other")).header;
  await cluster.call("kv/compaction", { revision });
  await until("the tail has moved on", () =>
    tab.page.evaluate((at) => window.confirmedRevision >= Number(at), revision),
  );

  await tab.visit("key?key=other");
  await cluster.put("quiet/next");
  await tab.page.goBack();
  await tab.see("quiet/next", "td");
  assert.deepEqual(await tab.texts("td .badge"), ["Put"]);
});

test("a dialog stays open while its request is on its way", async () => {
  await cluster.put("doomed");
  await tab.visit("key?key=doomed");
  await tab.click("Delete key");
  const deletion = await tab.intercept("Txn", () => tab.submitDialog());
  await tab.click("Cancel");
  await tab.see("cannot be cancelled", "dialog");
  for (let presses = 0; presses < 3; presses++) await tab.page.keyboard.press("Escape");
  assert(await tab.page.locator("dialog").isVisible());
  await deletion.continue();
  await tab.dialogClosed();
});

test("a prefix is deleted while a key is rewritten, and the command shown brings it back", async () => {
  for (const prefix of ["/a  b/", "it's $(echo é)!/", "tab\t'\\/"]) {
    await cluster.put(`${prefix}key`, "first");
    await tab.visit(`keys?prefix=${encodeURIComponent(prefix)}`);
    await tab.click("Delete prefix");
    await tab.fill("Type the prefix", await tab.page.locator("dialog code").innerText());
    await cluster.put(`${prefix}key`, "rewritten");
    await tab.click("Delete 1 key");
    const command = await tab.page.locator(".notice .command").innerText();
    assert.equal(await count(prefix), 0);
    await runCommand(command);
    assert.equal(decode((await cluster.get(`${prefix}key`)).value), "rewritten");
  }
});

test("without a quorum, the tail is not live, and deleting a prefix counts and can be cancelled", async (context) => {
  const pair = await Cluster.start({ size: 2 });
  context.after(() => pair.stop());
  await pair.put("app/key");
  await pair.kill(pair.members[1]);
  const lonely = await Tab.open(browser, pair);
  await lonely.visit("keys?prefix=app/");
  const counting = await lonely.intercept("Range", () => lonely.click("Delete prefix"));
  await lonely.see("Cancel", "dialog button");
  await counting.continue();
  await lonely.see("This deletes 1 key");
  await lonely.click("Cancel");
  await lonely.follow("Live tail");
  await lonely.see("No leader", "main .badge");
  await lonely.close();
});
