// tests/tests/compat/node_package.rs starts a member with TLS and authentication, and runs this with root's certificate.
// The process must exit by itself, which shows that `lead` and `close` leave nothing running.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { copyFile, mkdtempDisposable } from "node:fs/promises";
import { createConnection, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { pipeline } from "node:stream";
import { test } from "node:test";
import { promisify } from "node:util";
import { connect, lead } from "conclave-client";

const { CONCLAVECTL, OTHER_CA, ETCDCTL_ENDPOINTS, ETCDCTL_CACERT } = process.env;
const WAIT = { timeout: 20_000 };

const ctl = async (...words) => (await promisify(execFile)(CONCLAVECTL, words)).stdout.trim();
const keysUnder = async (name) => (await ctl("get", `${name}/`, "--prefix", "--keys-only")).split("\n").filter(Boolean);
const waitForKeys = (t, name, count) =>
  t.waitFor(async () => assert.equal((await keysUnder(name)).length, count), WAIT);
const grantLease = async () => (await ctl("lease", "grant", "600")).split(" ")[1];
const aborted = (signal) => (signal.aborted ? undefined : once(signal, "abort"));
const neverRuns = async () => assert.fail("the work must not run");

function clientWith(t, variables = {}) {
  const client = connect({ ...process.env, ...variables });
  t.after(() => client.close());
  return client;
}

/** Returns the endpoint of a new TCP server. */
async function listen(t, host, onConnection) {
  const server = createServer(onConnection).listen(0, host);
  t.after(() => server.close());
  await once(server, "listening");
  return `${host}:${server.address().port}`;
}

/** Resolves to the next line that `lead` prints. */
const nextMessage = (t) => new Promise((resolve) => t.mock.method(console, "error", resolve));

/** Returns the term of work that ends at once. */
async function leadOnce(client, name) {
  let seen;
  await lead(client, name, "value", async (term) => {
    seen = term;
  });
  return seen;
}

/** Returns the first complaint of a candidate that cannot wait for the lock. */
async function complaint(t, variables, name = "jobs/refused") {
  const [stop, message] = [new AbortController(), nextMessage(t)];
  const led = lead(clientWith(t, variables), name, "", neverRuns, stop.signal);
  await Promise.race([message, led]);
  stop.abort();
  await led;
  return message;
}

test("a term has its key, value and token, and work that returns releases the lock", async (t) => {
  await lead(clientWith(t), "jobs/größe", "höst", async ({ key, lease, token }) => {
    const [entry] = JSON.parse(await ctl("get", key, "-w", "json")).kvs;
    assert.equal(key, `jobs/größe/${BigInt(lease).toString(16)}`);
    assert.equal(String(Buffer.from(entry.value, "base64")), "höst");
    assert.equal(String(entry.create_revision), token);
  });
  assert.deepEqual(await keysUnder("jobs/größe"), []);
});

test("work that throws releases the lock, and lead throws its error", async (t) => {
  const failure = new Error("the work failed");
  const led = lead(clientWith(t), "jobs/throws", "", () => Promise.reject(failure));
  await assert.rejects(led, failure);
  assert.deepEqual(await keysUnder("jobs/throws"), []);
});

test("a stopped standby leaves, and a stopped leader keeps the lock until its work has ended", async (t) => {
  const [client, leader, standby] = [clientWith(t), new AbortController(), new AbortController()];
  const [started, finish] = [Promise.withResolvers(), Promise.withResolvers()];
  const work = (term) => {
    started.resolve(term);
    return finish.promise;
  };
  const led = lead(client, "jobs/stop", "", work, leader.signal);
  const term = await started.promise;
  const waited = lead(client, "jobs/stop", "", neverRuns, standby.signal);
  await waitForKeys(t, "jobs/stop", 2);

  leader.abort();
  standby.abort();
  await waited;
  assert.ok(term.signal.aborted);
  assert.deepEqual(await keysUnder("jobs/stop"), [term.key]);

  finish.resolve();
  await led;
  assert.deepEqual(await keysUnder("jobs/stop"), []);
});

test("a revoked lease stops the work, and the next term has a greater token", async (t) => {
  const [tokens, message] = [[], nextMessage(t)];
  await lead(clientWith(t), "jobs/revoked", "", async ({ lease, token, signal }) => {
    if (tokens.push(BigInt(token)) > 1) return;
    await ctl("lease", "revoke", BigInt(lease).toString(16));
    await aborted(signal);
  });
  assert.ok(tokens[1] > tokens[0]);
  assert.match(await message, /^lost jobs\/revoked: /);
});

test("after a pause of the process, the work starts only if the deadline has not passed", async (t) => {
  const now = performance.now.bind(performance);
  let pausedMs = 0;
  t.mock.method(performance, "now", () => now() + pausedMs);
  const message = nextMessage(t);

  for (const { pauseMs, expectedTerms } of [
    { pauseMs: 1_000, expectedTerms: 1 },
    { pauseMs: 8_000, expectedTerms: 2 },
  ]) {
    const client = clientWith(t);
    const call = client.call.bind(client);
    let terms = 0;
    t.mock.method(client, "call", async (method, request) => {
      const response = await call(method, request);
      // The grant of the run marker is the last request before the work.
      const isMarkerGrant = request.ID && request.TTL;
      if (isMarkerGrant && ++terms === 1) pausedMs += pauseMs;
      return response;
    });
    await lead(client, "jobs/paused", "", async () => assert.equal(terms, expectedTerms));
  }
  assert.equal(await message, "lost jobs/paused: no member has confirmed the lock in time");
});

test("closing the client stops the work", async (t) => {
  const client = clientWith(t);
  await lead(client, "jobs/closed", "", async ({ signal }) => {
    client.close();
    await aborted(signal);
  });
  await assert.rejects(leadOnce(client, "jobs/closed"), /the client is closed/);
});

test("a candidate waits behind the lock keys of other clients", async (t) => {
  const lease = await grantLease();
  const keys = [lease, BigInt(`0x${lease}`), `${lease}/2/shared`];
  for (const key of keys) await ctl("put", `jobs/others/${key}`, "", `--lease=${lease}`);

  let isRevoked = false;
  const led = lead(clientWith(t), "jobs/others", "", async () => assert.ok(isRevoked));
  await waitForKeys(t, "jobs/others", keys.length + 1);
  isRevoked = true;
  await Promise.all([ctl("lease", "revoke", lease), led]);
});

test("a candidate fails behind a service's record that has a lease", async (t) => {
  await ctl("put", "jobs/service/10.0.0.1:80", "", `--lease=${await grantLease()}`);
  const led = lead(clientWith(t), "jobs/service", "", neverRuns);
  await assert.rejects(led, /the key "jobs\/service\/10.0.0.1:80" is not a lock key/);
});

test("a password can have a colon, and can be in a variable of its own", async (t) => {
  for (const login of [{ ETCDCTL_USER: "alice:won:der" }, { ETCDCTL_USER: "alice", ETCDCTL_PASSWORD: "won:der" }]) {
    assert.ok(await leadOnce(clientWith(t, login), "jobs/password"));
    assert.match(await complaint(t, login, "forbidden"), /^cannot wait for forbidden: .*permission denied/);
  }
  assert.match(await complaint(t, { ETCDCTL_USER: "alice:wrong" }), /invalid user ID or password/);
});

test("a member's certificate must come from the CA, and name the endpoint", async (t) => {
  assert.match(await complaint(t, { ETCDCTL_CACERT: OTHER_CA }), /certificate|UNABLE_TO_VERIFY/);

  const named = ETCDCTL_ENDPOINTS.replace("127.0.0.1", "localhost");
  assert.ok(await leadOnce(clientWith(t, { ETCDCTL_ENDPOINTS: named }), "jobs/named"));

  const { hostname, port } = new URL(ETCDCTL_ENDPOINTS);
  const relay = (socket) => pipeline(socket, createConnection(port, hostname), socket, () => {});
  const unlisted = await listen(t, "127.0.0.2", relay);
  assert.match(await complaint(t, { ETCDCTL_ENDPOINTS: unlisted }), /127.0.0.2 is not in the cert's list/);
});

test("a replaced TLS file is used for the next connection", async (t) => {
  await using directory = await mkdtempDisposable(join(tmpdir(), "conclave-"));
  const file = join(directory.path, "ca.pem");
  await copyFile(OTHER_CA, file);

  const message = nextMessage(t);
  const led = leadOnce(clientWith(t, { ETCDCTL_CACERT: file }), "jobs/renewed");
  await message;
  await copyFile(ETCDCTL_CACERT, file);
  assert.ok(await led);
});

test("silent members do not hold up a call, and the client moves on to the next one", async (t) => {
  const endpoint = await listen(t, "127.0.0.1", (socket) => t.after(() => socket.destroy()));
  const message = nextMessage(t);
  const variables = {
    ETCDCTL_ENDPOINTS: `${endpoint},${endpoint}, ${ETCDCTL_ENDPOINTS}`,
    ETCDCTL_USER: "alice:won:der",
  };
  assert.ok(await leadOnce(clientWith(t, variables), "jobs/silent"));
  assert.equal(await message, "cannot wait for jobs/silent: no member has responded in time");
});

test("bad input gets an error that names the cause", async (t) => {
  const variables = [
    [{ ETCDCTL_ENDPOINTS: "127.0.0.1" }, /"127.0.0.1", which is not/],
    [{ ETCDCTL_ENDPOINTS: "127.0.0.1:2379," }, /"", which is not/],
    [{ ETCDCTL_USER: "alice" }, /must be NAME:PASSWORD/],
    [{ ETCDCTL_KEY: "" }, /must be set together/],
    [{ ETCDCTL_CACERT: "missing.pem" }, /cannot read ETCDCTL_CACERT: .*missing.pem/],
    [{ ETCDCTL_CERT: "package.json" }, /cannot read ETCDCTL_CERT: .*not in PEM format/],
  ];
  for (const [given, error] of variables) assert.throws(() => clientWith(t, given), error);

  const client = clientWith(t);
  await assert.rejects(lead({}, "jobs/bad", "", neverRuns), /connect\(\)/);
  await assert.rejects(lead(client, "", "", neverRuns), /name must be/);
  await assert.rejects(lead(client, "jobs/bad", neverRuns), /value must be/);
  await assert.rejects(lead(client, "jobs/bad", ""), /work must be/);
  await assert.rejects(lead(client, "jobs/bad", "", neverRuns, new AbortController()), /must be an AbortSignal/);
});
