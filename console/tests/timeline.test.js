// The timelines of locks and services, and the times in a key's history.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, afterEach, before, test } from "node:test";
import { launch, Tab } from "./support/browser.js";
import { Cluster, directory, freeAddress, request, until } from "./support/cluster.js";
import { enqueue, MARKUP, register, troubledTimeline } from "./support/example.js";
import { lockAs } from "./support/lock-session.js";

const TIME = /\d+ \w+ \d{4}, \d\d:\d\d:\d\d/.source;

let cluster, browser, tab, target;

before(async () => {
  target = await freeAddress();
  const flags = () => [`--health-checks-targets=${target.replace(":", "/32:")}`];
  [cluster, browser] = await Promise.all([Cluster.start({ size: 1, flags }), launch()]);
  tab = await Tab.open(browser, cluster, { timezoneId: "UTC" });
});
afterEach(() => tab.assertNoProblems());
after(() => Promise.all([browser?.close(), cluster?.stop()]));

const rows = () => tab.texts(".timeline li");
const seeRow = (text) => tab.see(text, ".timeline li");
const keysUnder = async (prefix) => (await cluster.call("kv/range", directory(prefix))).kvs ?? [];

async function restart(...flags) {
  cluster.member.process.kill("SIGTERM");
  await cluster.member.exited;
  cluster.run(Object.assign(cluster.member, { flags }));
  await until("the member is ready", async () => (await request(`${cluster.member.url}/readyz`)).status === 200);
}

test("a lock's page shows its holders and the causes of their ends, also at one time", async () => {
  await assert.rejects(cluster.ctl(["lock", "scheduler", "--", "sh", "-c", "exit 3"]));
  await lockAs(cluster.member, "", "scheduler", { host: "app-2", pid: 977, program: MARKUP });
  const [{ lease }] = await keysUnder("scheduler/");
  await lockAs(cluster.member, "", "scheduler", { host: "app-3", pid: 2210, program: "cron" });
  await tab.visit("lock?name=scheduler");
  await seeRow(/app-2.*Current/);
  await cluster.call("lease/revoke", { ID: lease });
  await seeRow(/app-3.*Current/);

  const [third, second, first, ...others] = await rows();
  assert.match(third, new RegExp(`app-3cron · process 2210.*token \\d+.*Since ${TIME}`));
  assert.match(second, new RegExp(`app-2<img.*process 977.*From ${TIME} to .*\\d\\d:\\d\\d.*(Deleted|Revoked)`));
  assert.match(first, /conclavectl.*Program exited.*3/);
  assert.deepEqual([others, await tab.texts("main img")], [[], []]);
  await tab.see(/Complete since .*Times are in UTC/s, "footer");

  const later = Math.ceil(Date.now() / 1000) * 1000 + 1000;
  await until("that time has come", () => Date.now() > later);
  await tab.fill("or at", new Date(later).toISOString().slice(0, 19).replace(/:00$/, ""));
  await until("only the last holder is shown", async () => /^app-3[^|]*$/.test((await rows()).join("|")));
  await tab.fill("or at", "2001-01-01T03:12");
  await tab.see("before the oldest record");

  await tab.visit("locks");
  await tab.see(/scheduler.*(Deleted|Revoked)/, "tr");
});

test("a crash loop is critical, and its service keeps its page", async () => {
  const crash = async () => {
    const program = ["sh", "-c", "echo $$ >&2; read line; kill -KILL $$"];
    // The program waits for its input, and so crashes only after it is registered.
    const running = cluster.ctl(["service", "register", "shop", "192.0.2.1:80", "--no-wait", "--", ...program], null);
    await until("the instance is registered", async () => (await keysUnder("shop/")).length > 0);
    cluster.clients.at(-1).stdin.end();
    await assert.rejects(running);
  };
  for (let crashes = 0; crashes < 3; crashes++) await crash();
  await tab.visit("service?name=shop");
  await tab.see(/Crash loop: 192.0.2.1:80 has ended 3 times.*Program killed/, "[role=alert]");
  assert.equal((await rows()).filter((row) => /192.0.2.1:80.*Program killed/.test(row)).length, 3);

  await register(cluster, "shop", 0, "PASSING");
  await register(cluster, "retired", 0, "PASSING");
  await cluster.call("conclave/registry/setcheck", { service: "retired", id: "retired-0", status: "CRITICAL" });
  await cluster.ctl(["service", "deregister", "retired", "retired-0"]);
  await tab.visit("services");
  await tab.see(/shop.*Lost an instance/, "tr");
  await tab.follow("retired");
  await tab.see("No instances");
  await seeRow(new RegExp(`retired-0.*From ${TIME} to .*\\d\\d:\\d\\d`));
});

test("a plain record shows its check and why that fails, and leaves no lease", async (context) => {
  let status = 200;
  const [host, port] = target.split(":");
  const server = createServer((_, response) => response.writeHead(status).end()).listen(Number(port), host);
  context.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  await cluster.ctl(["service", "register", "web", target, `--check=http://${target}/health`, "--withdraw-after=1s"]);
  const [{ lease }] = await keysUnder("web/");

  await tab.visit("service?name=web");
  await tab.see(`the health check of http://${target}/health passes`, "td");
  status = 503;
  await tab.see(/\/health is not passing.*HTTP status 503/, "td");
  await tab.click("Deregister");
  await tab.submitDialog();
  await tab.see("The instance was removed");
  assert.equal((await cluster.callConsole("ListLeases", { id: lease })).leases, undefined);
});

test("gaps, summaries and clocks that disagree are named, and bars stand at their times", async () => {
  await troubledTimeline(tab);
  const text = (await rows()).join("\n");
  assert.match(text, /Gap in the records.*received a snapshot/);
  assert.match(text, /1,204 changes/);
  assert.match(text, /app-2.*by this member's clock/);
  assert.match(text, /Unknown client.*From an unknown time \(revision 10\).*Cause unknown/);
  await tab.see(new RegExp(`Complete since ${TIME}, apart from the gaps`), "footer");

  const box = (selector) => tab.page.locator(".timeline li", { hasText: "app-1" }).locator(selector).boundingBox();
  const [track, bar] = [await box(".track"), await box(".bar")];
  // It held the lock from minute 10 to minute 40 of the hour that the axis covers.
  const minutes = [bar.x, bar.x + bar.width].map((x) => Math.round((60 * (x - track.x)) / track.width));
  assert.deepEqual(minutes, [10, 40]);
});

test("a history has times, and the pages work without a journal and with an older member", async () => {
  await cluster.put("dated", "first");
  await tab.visit("key?key=dated&view=history");
  await tab.see(new RegExp(`Version 1 · revision \\d+ · ${TIME}`), "h2");

  await restart("--timeline-bytes=0");
  await enqueue(cluster, "unrecorded", "somebody");
  await tab.visit("lock?name=unrecorded");
  await tab.see(/Holder.*somebody/, "tr");
  await tab.see("--timeline-bytes");
  await tab.visit("key?key=dated&view=history");
  await tab.see(/Version 1 · revision \d+$/, "h2");

  await restart();
  await tab.visit("lock?name=unrecorded");
  await seeRow("Gap in the records");

  // An older member answers like this to a name that it does not know.
  await tab.page.route(/api\/(Timeline|ListTimelines|RevisionTimes)$/, (route) =>
    route.continue({ url: `${route.request().url()}Unknown` }),
  );
  await tab.visit("lock?name=unrecorded");
  await tab.see("runs an older release");
  await tab.visit("locks");
  await tab.see("unrecorded", "td");
  await tab.visit("key?key=dated&view=history");
  await tab.see("first", "ins");
  assert.deepEqual(await tab.texts("[role=alert]"), []);
});
