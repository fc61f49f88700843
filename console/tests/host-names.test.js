// Real programs are served under the host names of a private network, and a real browser's rebound page is not.

import assert from "node:assert/strict";
import dns from "node:dns";
import { after, before, mock, test } from "node:test";
import { launch } from "./support/browser.js";
import { Cluster, encode, freeAddress, request, until } from "./support/cluster.js";

const PRIVATE_NAMES = ["db", "db.shop.svc", "db.shop.svc.cluster.local", "db.localhost", "db.internal"];
const PUBLIC_NAME = "site.example";
const STATUS_PATHS = ["/health", "/livez", "/readyz", "/readyz/linearizable_read", "/version", "/metrics"];
const RANGE = { method: "POST", body: JSON.stringify({ key: encode("secret") }) };

let cluster, address, clientPort, consulPort;

const client = (name, path) => `http://${name}:${clientPort}${path}`;
const consul = (name, path) => `http://${name}:${consulPort}/v1/${path}`;

/** Uses Node's own `fetch`, whose headers are the subject of these tests. */
async function call(url, options) {
  const response = await fetch(url, options);
  return { status: response.status, text: await response.text() };
}

async function assertServed(name) {
  assert.equal((await call(consul(name, "kv/secret?raw"))).text, "hunter2", name);
  assert.equal((await call(consul(name, "catalog/services"))).status, 200, name);
}

before(async () => {
  const consulUrl = new URL(`http://${await freeAddress()}`);
  cluster = await Cluster.start({ size: 1, flags: () => [`--listen-consul-urls=${consulUrl.origin}`] });
  ({ hostname: address, port: consulPort } = consulUrl);
  clientPort = new URL(cluster.member.url).port;

  const { lookup } = dns;
  mock.method(dns, "lookup", (_name, options, done) => lookup(address, options, done));
  await cluster.put("secret", "hunter2");
  const put = () => request(consul(address, "kv/secret"), { method: "PUT", body: "hunter2" });
  await until("Consul's port serves", async () => (await put()).status === 200);
});
after(() => cluster?.stop());

test("Node's fetch is served under private names", async () => {
  for (const name of PRIVATE_NAMES) {
    await assertServed(name);
    assert.equal((await call(client(name, "/v3/kv/range"), RANGE)).status, 200, name);
  }
});

test("Node's fetch writes and probes under a public name", async () => {
  assert.equal((await call(client(PUBLIC_NAME, "/v3/kv/range"), RANGE)).status, 200);
  for (const method of ["PUT", "DELETE"])
    assert.equal((await call(consul(PUBLIC_NAME, "kv/other"), { method })).status, 200, method);
  for (const path of STATUS_PATHS) assert.equal((await call(client(PUBLIC_NAME, path))).status, 200, path);
});

test("a rebound page gets no keys or services", async (context) => {
  const browser = await launch(`--host-resolver-rules=MAP * ${address}`, "--no-proxy-server");
  context.after(() => browser.close());
  const page = await browser.newPage();
  // Any document of the origin stands for the site's page.
  const statusInPage = async (url, options) => {
    await page.goto(new URL("/version", url).href);
    return page.evaluate(async ([url, options]) => (await fetch(url, options)).status, [url, options]);
  };
  const opensWebSocket = async (name) => {
    await page.goto(client(name, "/version"));
    const open = () =>
      new Promise((resolve) => {
        const socket = new WebSocket(`ws://${location.host}/v3/watch`);
        socket.onopen = () => resolve(true);
        socket.onerror = () => resolve(false);
      });
    return page.evaluate(open);
  };

  const disguise = { headers: { "user-agent": "node", "accept-language": "*" }, referrerPolicy: "no-referrer" };
  for (const options of [{}, disguise]) {
    assert.equal(await statusInPage(client(PUBLIC_NAME, "/v3/kv/range"), { ...RANGE, ...options }), 421);
    assert.equal(await statusInPage(consul(PUBLIC_NAME, "catalog/services"), options), 421);
    for (const method of ["GET", "HEAD", "PUT", "DELETE"])
      assert.equal(await statusInPage(consul(PUBLIC_NAME, "kv/secret"), { method, ...options }), 421, method);
  }
  // In this mode, a browser may send the origin `null`, which counts as another site's.
  const hidden = { ...RANGE, mode: "no-cors", referrerPolicy: "no-referrer" };
  assert([403, 421].includes(await statusInPage(client(PUBLIC_NAME, "/v3/kv/deleterange"), hidden)));
  assert.equal(await opensWebSocket(PUBLIC_NAME), false);
  assert(await cluster.get("secret"));

  assert.equal(await statusInPage(client("db.localhost", "/v3/kv/range"), RANGE), 200);
  assert.equal(await opensWebSocket("db.shop.svc"), true);
  assert.equal(await statusInPage(client("db.shop.svc", "/ui/")), 421);
});

test("the advice for a GET under a public name works, and locks no program out", async () => {
  const refusal = await call(consul(PUBLIC_NAME, "kv/secret"));
  assert.equal(refusal.status, 421);
  assert.match(refusal.text, /an IP address, a name without a dot.*\.svc.*add the name to --host-whitelist/s);

  await cluster.kill(cluster.member);
  cluster.member.flags.push(`--host-whitelist=${PUBLIC_NAME}`);
  cluster.run(cluster.member);
  for (const name of [PUBLIC_NAME, address, "localhost", ...PRIVATE_NAMES])
    await until(`${name} is served`, () => assertServed(name).then(() => true));
  assert.equal((await call(client("other.example", "/v3/kv/range"), RANGE)).status, 200);
  assert.equal((await call(client("other.example", "/health"))).status, 200);
  assert.equal((await call(consul("other.example", "kv/secret"))).status, 421);
});
