// The service pages and the findings claim no more than they know, and agree with conclavectl.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, afterEach, before, test } from "node:test";
import { LAPTOP, launch, PHONE, Tab } from "./support/browser.js";
import { Cluster, freeAddress, PROGRAMS, request, until } from "./support/cluster.js";
import { register } from "./support/example.js";

let cluster, browser, tab, consul;

before(async () => {
  consul = `http://${await freeAddress()}`;
  const flags = [`--listen-consul-urls=${consul}`, "--registry-anonymous-user=dns"];
  [cluster, browser] = await Promise.all([Cluster.start({ size: 1, flags: () => flags }), launch()]);
  tab = await Tab.open(browser, cluster);
});
afterEach(() => tab.assertNoProblems());
after(async () => {
  await browser?.close();
  await cluster?.stop();
});

const ctl = (line) => cluster.ctl(line.split(" "));
const setMaintenance = (message) => cluster.call("conclave/registry/setmaintenance", message);

/** Registers a passing instance on a node of the same name, which has one check. */
async function registerOnNode(name, Status, Output) {
  const node = { Node: name, Address: "192.0.2.1", Check: { CheckID: "disk", Name: "Disk", Status, Output } };
  const { status, body } = await request(`${consul}/v1/catalog/register`, {
    method: "PUT",
    body: JSON.stringify(node),
  });
  assert.equal(status, 200, body);
  await register(cluster, name, 0, "PASSING", { node: name });
}

test("a supervised program whose check answers 503 is counted and explained", async (context) => {
  for (const status of [200, 503]) {
    const address = await freeAddress();
    const [host, port] = address.split(":");
    const server = createServer((_, response) => response.writeHead(status).end()).listen(Number(port), host);
    context.after(() => server.close().closeAllConnections());
    await once(server, "listening");
    // The program ends with its supervisor, which is killed with the cluster.
    const program = [
      process.execPath,
      "-e",
      "const p = process.ppid; setInterval(() => p === process.ppid || process.exit(), 200)",
    ];
    const check = ["--check=/health", "--interval=200ms", "--start-period=1s"];
    cluster.ctl(["service", "register", "shop", address, ...check, "--", ...program]).catch(() => {});
  }
  await tab.visit("services?search=shop");
  await tab.see(/1 passing.*1 critical.*1 of 2/s, "tr");
  await tab.follow("shop");
  await tab.see(/program: critical.*503/s, "tr");
  await tab.see(/Passing.*Unknown: the client that wrote the record may run its own/s, "tr");
});

test("a supervised program stays in maintenance when its command starts again", async () => {
  const start = (flag) => {
    const program = [process.execPath, "-e", "process.stdin.resume()"];
    const ended = cluster.ctl(["service", "register", "paused", "127.0.0.1:1", flag, "--", ...program], null);
    const { stdin } = cluster.clients.at(-1);
    return () => stdin.end() && ended;
  };
  let stop = start("--start-period=0s");
  await tab.visit("service?name=paused");
  await tab.click("Start maintenance");
  await tab.submitDialog();
  await tab.dialogClosed();
  await stop();

  stop = start("--no-wait");
  await tab.see(/Maintenance.*ready to be registered/, "tr");
  await tab.click("End maintenance");
  await tab.submitDialog();
  await tab.see("Passing", "td .badge");
  await stop();
});

test("a node's failing check is shown beside the instance's own", async () => {
  await registerOnNode("store", "critical", "disk is full");
  await tab.visit("service?name=store");
  await tab.see(/Critical.*Heartbeat: passing.*Disk \(node\): critical.*disk is full/s, "tr");
  assert.match(await ctl("service health store"), /node:disk critical: disk is full/);
  // A program may register a listed instance again, so its checks must all be its own.
  const [listed] = (await cluster.call("conclave/registry/instances", { service: "store" })).instances;
  assert.equal(listed.checks.length, 1);
  assert.equal(listed.node_checks[0].id, "node:disk");

  await registerOnNode("store", "critical", "disk is gone");
  await tab.see("disk is gone", "tr");
  await registerOnNode("store", "passing", "");
  await tab.see("Passing", "td .badge");
  assert.doesNotMatch(await ctl("service health store"), /node:/);
});

test("the maintenance of a node is named, and ended apart from the instance's own", async () => {
  await registerOnNode("mail", "passing", "");
  await setMaintenance({ service: "_nodes", id: "mail", enable: true, reason: "new kernel" });
  const disable = ["service", "maintenance", "mail", "mail-0", "--node=mail", "--disable"];
  const { stderr } = spawnSync(`${PROGRAMS}/conclavectl`, [
    `--endpoints=${cluster.member.url}`,
    "--command-timeout=60s",
    ...disable,
  ]);
  assert.match(String(stderr), /its node is in maintenance/);

  await setMaintenance({ service: "mail", id: "mail-0", node: "mail", enable: true, reason: "new release" });
  await tab.visit("service?name=mail");
  await tab.see(/Maintenance: new release.*Its node is in maintenance.*new kernel/s, "tr");
  assert.match(await ctl("service health mail"), /node:_maintenance critical: new kernel/);
  for (const action of ["End node maintenance", "End maintenance"]) {
    await tab.click(action);
    await tab.submitDialog();
    await tab.dialogClosed();
  }
  await tab.see("Passing", "td .badge");
});

test("an instance of weight 0 is not said to receive traffic", async () => {
  await register(cluster, "idle", 0, "PASSING", { weight: 0 });
  await register(cluster, "idle", 1, "WARNING", { warning_weight: 0 });
  await register(cluster, "idle", 2, "PASSING", { warning_weight: 0 });
  await tab.visit("services?search=idle");
  await tab.see("3 of 3");
  assert.doesNotMatch((await tab.texts("th")).join(), /traffic/);
  await tab.follow("idle");
  await tab.see("idle-2");
  const marks = (await tab.texts("tbody tr")).map((row) => row.includes("Weight 0: no traffic"));
  assert.deepEqual(marks, [true, true, false]);
  assert.equal((await ctl("service health idle")).match(/weight=0/g).length, 2);
});

test("a check's long output can be read, and long names differ", async () => {
  const output = `${"a".repeat(500)} the cause ${"z".repeat(500)}`;
  await register(cluster, "wordy", 0, "PASSING");
  await cluster.call("conclave/registry/setcheck", { service: "wordy", id: "wordy-0", status: "CRITICAL", output });
  await tab.visit("service?name=wordy");
  await tab.click("Show all");
  await tab.see(output, "td");

  for (const end of ["one", "two"]) await cluster.put(`long/${"€".repeat(200)}${end}`);
  await tab.visit("keys?prefix=long/");
  for (const end of ["one", "two"]) await tab.see(new RegExp(`€…€+${end}`), "td");
});

test("a maintenance dialog keeps its text when the instance leaves the filter", async () => {
  await register(cluster, "flappy", 0, "CRITICAL");
  await tab.visit("service?name=flappy&health=critical");
  await tab.click("Start maintenance");
  await tab.fill("Reason", "flaps");
  await cluster.call("conclave/registry/setcheck", { service: "flappy", id: "flappy-0" });
  await tab.see("No match");
  await tab.submitDialog();
  await tab.dialogClosed();
  assert.match(await ctl("service health flappy"), /maintenance .*reason=flaps/);
});

test("an address stays on one line of a phone", async (context) => {
  context.after(() => tab.page.setViewportSize(LAPTOP));
  await register(cluster, "a-service-with-a-name", 0, "PASSING", { host: "web-1.eu-west.example.com" });
  await tab.page.setViewportSize(PHONE);
  await tab.visit("service?name=a-service-with-a-name");
  const address = tab.page.getByText("web-1.eu-west.example.com:8080", { exact: true });
  assert.equal(await address.evaluate((element) => element.getClientRects().length), 1);
});

test("the overview and doctor report a missing anonymous user", async () => {
  const doctor = () => ctl("doctor").catch((error) => error.stdout);
  await tab.visit("overview");
  await cluster.addUser("dns");
  await cluster.enableAuth();
  assert.doesNotMatch(await doctor(), /--registry-anonymous-user/);

  await cluster.call("auth/user/delete", { name: "dns" });
  await tab.page.reload();
  await tab.logIn("root");
  await tab.see(/anonymous-user that does not exist.*refuses all DNS queries/s, ".findings");
  assert.match(await doctor(), /anonymous-user that does not exist/);

  await cluster.call("auth/user/add", { name: "dns", options: { no_password: true } });
  await until("the finding is gone", async () => !(await tab.texts(".findings")).join().includes("anonymous-user"));
});
