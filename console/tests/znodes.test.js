// Edits znodes, subject to their versions, ACLs and quotas.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { launch, Tab } from "./support/browser.js";
import { Cluster, encode, until } from "./support/cluster.js";
import { createZnodes, digestOf } from "./support/zookeeper.js";

const FLAGS = [
  "--audit-log=stderr",
  "--zookeeper-enforce-quotas",
  "--zookeeper-max-request-bytes=4096",
  `--zookeeper-super-digest=${digestOf("super", "master key")}`,
];
const OWNER = { digest_user: "solr", digest_password: "hush" };

let cluster;

before(async () => {
  cluster = await Cluster.start({ size: 1, flags: () => FLAGS });
  await createZnodes(cluster.member, {
    "/open": "",
    "/small": "",
    "/zookeeper/quota/small": "",
    "/zookeeper/quota/small/zookeeper_limits": "count=-1,bytes=-1=;byteHardLimit=4",
    "/zookeeper/quota/small/zookeeper_stats": "",
  });
  await createZnodes(cluster.member, { "/solr": "shards=2\r\n" }, ["digest", digestOf("solr", "hush")]);
  await createZnodes(cluster.member, { "/kafka": "" }, ["sasl", "kafka"]);
  await cluster.enableAuth();
});
after(() => cluster?.stop());

const read = (path) => cluster.callConsole("Znodes", { path });
const change = async (action, path, data = "", extra = {}) =>
  cluster.callConsole("EditZnode", {
    action,
    path,
    data: encode(data),
    mzxid: (await read(path)).node?.mzxid,
    ...extra,
  });

test("a protected znode is edited, and a child created and deleted, with its owner's credentials", async (context) => {
  const browser = await launch();
  context.after(() => browser.close());
  const tab = await Tab.open(browser, cluster);
  const enterCredentials = async () => {
    await tab.fill("ZooKeeper user", OWNER.digest_user);
    await tab.fill("ZooKeeper password", OWNER.digest_password);
  };
  await tab.visit("znodes?path=/solr");
  await tab.logIn("root");
  await tab.click("Edit");
  await tab.fill("Value", "shards=3\n");
  // These fields arrive later and move the controls below them, so a pointer could miss.
  await tab.see("ZooKeeper password");
  await tab.click("Save");
  await tab.see("ACL does not permit");
  await enterCredentials();
  await change("SET_DATA", "/solr", "rival", OWNER);
  await tab.click("Save");
  await tab.page.getByLabel("Replace version 1").check();
  await tab.click("Save");
  await tab.see("shards=3", "pre");
  assert.match(await cluster.ctl(["zookeeper", "get", "/solr"]), /^shards=3\r\n/);

  await tab.follow("New child");
  await tab.see("ZooKeeper password");
  await tab.visit("new-znode?path=/");
  await tab.fill(/^Name/, "solr/grüße");
  await enterCredentials();
  await tab.click("Save");
  await tab.see("digest:solr", "td");
  await tab.click("Delete znode");
  await enterCredentials();
  await tab.submitDialog();
  await tab.see("shards=3", "pre");
  assert.equal((await read("/solr/grüße")).node, undefined);

  // A draft outlives its znode. Creating that again needs the credentials for its parent.
  await change("CREATE", "/solr/lost", "", OWNER);
  await tab.visit("znodes?path=/solr");
  await tab.see("first delete its children");
  await tab.visit("znodes?path=/solr/lost");
  await tab.click("Edit");
  await tab.fill("Value", "rescued");
  await tab.follow("Leases");
  await tab.see("Your draft of /solr/lost");
  await change("DELETE", "/solr/lost", "", OWNER);
  await tab.follow("Continue editing");
  await tab.click("Save");
  await enterCredentials();
  await tab.page.getByLabel("Create it again").check();
  await tab.click("Save");
  await tab.see("rescued", "pre");
  await tab.close();
});

test("edits obey versions, ACLs and limits, and leave no session", async () => {
  const sessions = Number((await read("/")).total_sessions ?? 0);
  const first = await change("CREATE", "/open/a");
  await change("DELETE", "/open/a");
  await change("CREATE", "/open/a");
  await change("SET_DATA", "/small", "1234");
  await change("SET_DATA", "/kafka", "x", { digest_user: "super", digest_password: "master key" });
  const rejected = [
    [/was changed/, "SET_DATA", "/open/a", "x", { mzxid: first.zxid }],
    [/was changed/, "DELETE", "/open/a", "", { mzxid: first.zxid }],
    [/ACL/, "SET_DATA", "/kafka", "x", { digest_user: "super", digest_password: "wrong" }],
    [/parent's ACL/, "CREATE", "/solr/a"],
    [/already exists/, "CREATE", "/open/a"],
    [/parent znode/, "CREATE", "/missing/a"],
    [/has children/, "DELETE", "/open"],
    [/built-in/, "DELETE", "/zookeeper/config"],
    [/quota/, "SET_DATA", "/small", "12345"],
    [/max-request-bytes=4096/, "SET_DATA", "/open", "x".repeat(4096)],
  ];
  for (const [error, ...request] of rejected) await assert.rejects(change(...request), error);
  assert(Number((await read("/")).total_sessions ?? 0) <= sessions);
});

test("the audit log names the path and both users, but no password or data", async () => {
  await change("CREATE", "/solr/audited", "payload", OWNER);
  const line = await until("the edit is logged", () =>
    JSON.parse(cluster.member.log.split("\n").find((line) => line.includes("/solr/audited") && line.includes('"v":1'))),
  );
  assert.deepEqual([line.user, line.code], ["root", "OK"]);
  assert.deepEqual(line.what, [{ action: "CREATE", path: "/solr/audited", digest_user: "solr" }]);
  assert.doesNotMatch(cluster.member.log, /hush|payload/);
});

test("during a NOSPACE alarm, znodes can be deleted but not created", async () => {
  const { header } = await change("CREATE", "/spare");
  await cluster.call("maintenance/alarm", { action: "ACTIVATE", alarm: "NOSPACE", memberID: header.member_id });
  await assert.rejects(change("CREATE", "/more"), /space exceeded/);
  await change("DELETE", "/spare");
});
