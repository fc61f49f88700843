// The checks that the server applies under /ui/, and the flags that restrict the console.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, before, test } from "node:test";
import { launch } from "./support/browser.js";
import { Cluster, request, TIMEOUT_MS, until } from "./support/cluster.js";

const source = readFileSync(new URL("../../server/src/console/methods.rs", import.meta.url), "utf8");
const METHODS = [...source.matchAll(/\("(\w+)", Method::/g)].map(([, name]) => name);
const OWN = { "x-conclave-console": "1" };
const FLAGS = [[], ["--console=read-only", "--enable-grpc-gateway=false"], ["--enable-grpc-gateway=false"]];

let cluster, normal, readOnly, withoutGateway;

before(async () => {
  assert(METHODS.includes("Txn"));
  cluster = await Cluster.start({ flags: (index) => FLAGS[index] });
  [normal, readOnly, withoutGateway] = cluster.members;
});
after(() => cluster?.stop());

const call = (member, method, headers = OWN) =>
  request(`${member.url}/ui/api/${method}`, { method: "POST", headers, body: "{}" });
const status = async (url, headers) => (await request(url, { headers })).status;

test("the front page leads to the console, which has a strict policy", async () => {
  for (const path of ["/", "/ui"]) assert.equal((await request(normal.url + path)).headers.location, "ui/");
  const { headers } = await request(`${normal.url}/ui/`);
  const policy = /^default-src 'none'; script-src 'self' 'sha256-[^']+';.*frame-ancestors 'none'/;
  assert.match(headers["content-security-policy"], policy);
  assert.equal(headers["x-content-type-options"], "nosniff");
  assert.equal(await status(`${normal.url}/ui/`, { "if-none-match": headers.etag }), 304);
  assert.equal((await call(normal, "ListKeys")).headers["cache-control"], "no-store");
  assert.equal((await request(normal.url, { path: "/ui/../package.json" })).status, 404);
  assert.equal(await status(`${normal.peerUrl}/ui/`), 404);
});

test("every method rejects other origins and host names", async () => {
  const foreign = [
    { origin: "http://other.example" },
    { origin: "null" },
    { origin: readOnly.url },
    { "sec-fetch-site": "same-site" },
  ];
  for (const method of [...METHODS, "Info"]) {
    for (const headers of [{}, ...foreign.map((header) => ({ ...OWN, ...header }))]) {
      assert.equal((await call(normal, method, headers)).status, 403, `${method} ${JSON.stringify(headers)}`);
    }
    assert.equal(
      (await call(normal, method, { ...OWN, host: "other.example", origin: "http://other.example" })).status,
      421,
      method,
    );
  }
  const preflight = await request(`${normal.url}/ui/api/Txn`, { method: "OPTIONS", headers: foreign[0] });
  assert.equal(preflight.headers["access-control-allow-origin"], undefined);
  for (const host of ["localhost:1", "[::1]", "[::1]:2"])
    assert.equal(await status(`${normal.url}/ui/`, { host }), 200, host);
  for (const host of ["localhost.example", "127.0.0.1.example"])
    assert.equal(await status(`${normal.url}/ui/`, { host }), 421, host);
});

test("a proxy's own credentials do not disturb a cluster without authentication", async () => {
  for (const method of ["Overview", "Txn", "ListServices", "UserList"])
    assert.equal((await call(normal, method, { ...OWN, authorization: "Basic YTpi" })).status, 200, method);
});

test("read-only mode rejects every method that is not a read", async () => {
  const reads =
    /^(Authenticate|Overview|Activity|Range|Watch|Znodes|UserOptions|Timeline|RevisionTimes|List\w+|\w+List|\w+Get)$/;
  for (const method of METHODS.filter((name) => !reads.test(name)))
    assert.match((await call(readOnly, method)).body, /read-only/, method);
  for (const method of ["Put", "kv/put", "MemberRemove", "txn"])
    assert.equal((await call(readOnly, method)).status, 404, method);
  assert.equal((await call(readOnly, "ListKeys")).status, 200);
});

test("a member without the gateway serves nothing new, and is shown without details", async () => {
  for (const path of ["/", "/ui/", "/ui/api/Info"])
    assert.equal(await status(withoutGateway.url + path, OWN), 404, path);
  assert.equal(await status(`${normal.peerUrl}/members/status`), 421);
  const members = await until("all members respond", async () => {
    const { members } = await cluster.callConsole("Overview");
    return members.every(({ error, member }) => !error && member.name) && members;
  });
  assert.deepEqual(
    members.filter(({ details }) => !details).map(({ member }) => member.name),
    [withoutGateway.name],
  );
});

test("a host list replaces the default hosts, and the console can be turned off", async (context) => {
  const single = await Cluster.start({ size: 1, flags: () => ["--console=off"] });
  context.after(() => single.stop());
  const page = `${single.member.url}/ui/`;
  assert.equal(await status(page), 404);
  await single.kill(single.member);
  single.member.flags = ["--host-whitelist=console.example"];
  single.run(single.member);
  await until("the listed host is served", async () => (await status(page, { host: "console.example" })) === 200);
  assert.equal(await status(page), 421);
});

test("the page adds the slash that a proxy's path prefix lacks", async (context) => {
  const browser = await launch();
  context.after(() => browser.close());
  const page = await browser.newPage();
  page.setDefaultTimeout(TIMEOUT_MS);
  const rewrite = async (route) => route.fulfill({ response: await route.fetch({ url: `${normal.url}/ui/` }) });
  await page.route(`${normal.url}/ui`, rewrite);
  await page.goto(`${normal.url}/ui#/leases`, { waitUntil: "commit" });
  await page.locator("#app h1").waitFor();
  assert.equal(page.url(), `${normal.url}/ui/#/leases`);
});
