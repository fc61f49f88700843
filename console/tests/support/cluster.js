// Runs real members, and calls their JSON gateway.

import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { text } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";
import { promisify } from "node:util";

export const TIMEOUT_MS = 180_000;
export const PASSWORD = "correct horse";
/** A loopback address of this process alone, so that other tests cannot take its ports. */
const HOST = `127.${1 + (process.pid >> 16)}.${(process.pid >> 8) & 255}.${process.pid & 255}`;
export const PROGRAMS = dirname(process.env.CONCLAVE_BIN);
const usedPorts = new Set();

export const encode = (data) => Buffer.from(data).toString("base64");
export const decode = (base64 = "") => Buffer.from(base64, "base64").toString();
/** The range of a prefix that ends with a slash. */
export const directory = (prefix) => ({ key: encode(prefix), range_end: encode(`${prefix.slice(0, -1)}0`) });

/** Waits until `condition` returns a truthy value without throwing, and returns that value. */
export async function until(description, condition) {
  let cause;
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await setTimeout(100)) {
    try {
      const value = await condition();
      if (value) return value;
    } catch (error) {
      cause = error;
    }
  }
  throw new Error(`timed out waiting until ${description}`, { cause });
}

/** Unlike `fetch`, this can set any header. It accepts a member's self-signed certificate. */
export async function request(url, { body, ...options } = {}) {
  const settings = { agent: false, rejectUnauthorized: false, signal: AbortSignal.timeout(TIMEOUT_MS), ...options };
  const [response] = await once((url.startsWith("https") ? https : http).request(url, settings).end(body), "response");
  return { status: response.statusCode, headers: response.headers, body: await text(response) };
}

export async function freeAddress() {
  const server = createServer().listen(0, HOST);
  await once(server, "listening");
  const { port } = server.address();
  const address = usedPorts.has(port) ? await freeAddress() : `${HOST}:${port}`;
  usedPorts.add(port);
  await once(server.close(), "close");
  return address;
}

/** Calls go to `member`, which also serves the pages, so a page sees every completed write. */
export class Cluster {
  dir = mkdtempSync(join(tmpdir(), "conclave-console-"));
  members = [];
  clients = [];
  member;
  token;

  /** `flags` returns the extra flags of the member with an index. */
  static async start({ size = 3, tls = false, flags = () => [] } = {}) {
    const cluster = new Cluster();
    const scheme = tls ? "https" : "http";
    for (let index = 0; index < size; index++) {
      cluster.members.push({
        name: `conclave-${index}`,
        url: `${scheme}://${await freeAddress()}`,
        peerUrl: `${scheme}://${await freeAddress()}`,
        zookeeperUrl: `zk://${await freeAddress()}`,
        flags: [...(tls ? ["--auto-tls", "--peer-auto-tls"] : []), ...flags(index)],
        log: "",
      });
    }
    cluster.member = cluster.members[0];
    for (const member of cluster.members) cluster.run(member);
    try {
      for (const { url } of cluster.members)
        await until(`${url} is ready`, async () => (await request(`${url}/readyz`)).status === 200);
    } catch (cause) {
      await cluster.stop();
      throw new Error(`the cluster did not start:\n${cluster.members.map(({ log }) => log).join("\n")}`, { cause });
    }
    return cluster;
  }

  run(member) {
    const flags = [
      `--name=${member.name}`,
      `--data-dir=${join(this.dir, member.name)}`,
      `--listen-client-urls=${member.url}`,
      `--advertise-client-urls=${member.url}`,
      `--listen-peer-urls=${member.peerUrl}`,
      `--initial-advertise-peer-urls=${member.peerUrl}`,
      `--initial-cluster=${this.members.map(({ name, peerUrl }) => `${name}=${peerUrl}`)}`,
      `--listen-zookeeper-urls=${member.zookeeperUrl}`,
      "--election-timeout=2000",
      "--bcrypt-cost=4",
      "--auth-token-ttl=3600",
    ];
    member.process = spawn(process.env.CONCLAVE_BIN, [...flags, ...member.flags], {
      stdio: ["ignore", "ignore", "pipe"],
    });
    member.exited = once(member.process, "exit");
    member.process.stderr.on("data", (chunk) => {
      member.log = (member.log + chunk).slice(-4000);
    });
  }

  async kill(member) {
    member.process.kill("SIGKILL");
    await member.exited;
  }

  async stop() {
    for (const client of this.clients) client.kill("SIGKILL");
    await Promise.all(this.members.map((member) => this.kill(member)));
    rmSync(this.dir, { recursive: true });
  }

  /** Runs conclavectl as root, and returns its output. A null `input` stays open. `stop` ends a command that is still running. */
  async ctl(args, input = "") {
    const flags = [`--endpoints=${this.member.url}`, "--command-timeout=60s", "--dial-timeout=60s"];
    if (this.member.url.startsWith("https")) flags.push("--insecure-skip-tls-verify");
    if (this.token) flags.push(`--user=root:${PASSWORD}`);
    const running = promisify(execFile)(join(PROGRAMS, "conclavectl"), [...flags, ...args]);
    this.clients.push(running.child);
    if (input !== null) running.child.stdin.end(input || undefined);
    return (await running).stdout;
  }

  /** Starts a conclavectl command that holds a key under `prefix`, and waits for that key. */
  async hold(prefix, args) {
    const count = async () => Number((await this.call("kv/range", directory(prefix))).count ?? 0);
    const before = await count();
    await Promise.race([this.ctl(args), until(`${args} has its key`, async () => (await count()) > before)]);
  }

  async post(path, message = {}, token = this.token) {
    const headers = { "x-conclave-console": "1", ...(token && { authorization: token }) };
    const { status, body } = await request(this.member.url + path, {
      method: "POST",
      headers,
      body: JSON.stringify(message),
    });
    if (status !== 200) throw new Error(`${path}: ${status} ${body}`);
    return body;
  }

  call = async (route, message, token) => JSON.parse(await this.post(`/v3/${route}`, message, token));

  callConsole = async (method, message, token) => JSON.parse(await this.post(`/ui/api/${method}`, message, token));

  put = (key, value = "", lease) => this.call("kv/put", { key: encode(key), value: encode(value), lease });

  get = async (key) => (await this.call("kv/range", { key: encode(key) })).kvs?.[0];

  grant = async (TTL = 3600) => (await this.call("lease/grant", { TTL })).ID;

  logIn = async (name) => (await this.call("auth/authenticate", { name, password: PASSWORD })).token;

  async putMany(count, keyOf, batch = 128, text = "v".repeat(64)) {
    const value = encode(text);
    for (let first = 0; first < count; first += batch) {
      const put = (_, index) => ({ request_put: { key: encode(keyOf(first + index)), value } });
      await this.call("kv/txn", { success: Array.from({ length: Math.min(batch, count - first) }, put) });
    }
  }

  /** Adds a user, and a role of the same name with these permissions. */
  async addUser(name, ...permissions) {
    await this.call("auth/user/add", { name, password: PASSWORD });
    await this.call("auth/role/add", { name });
    await this.call("auth/user/grant", { user: name, role: name });
    for (const perm of permissions) await this.call("auth/role/grant", { name, perm });
  }

  async enableAuth() {
    await this.addUser("root");
    await this.call("auth/enable");
    this.token = await this.logIn("root");
  }
}
