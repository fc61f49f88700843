// Builds the cluster of the three-machine guide, and opens its console directly and through the manual's nginx server.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { generateKeyPairSync, sign } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { promisify } from "node:util";
import { launch, Tab } from "./support/browser.js";
import { encode, freeAddress, PROGRAMS, request, TIMEOUT_MS, until } from "./support/cluster.js";

const dir = mkdtempSync(join(tmpdir(), "conclave-console-"));
const env = {
  ...process.env,
  PATH: `${PROGRAMS}:${process.env.PATH}:/usr/sbin`,
  ETCDCTL_COMMAND_TIMEOUT: "60s",
  ETCDCTL_DIAL_TIMEOUT: "60s",
};
const manual = (page) => readFileSync(new URL(`../../docs/${page}`, import.meta.url), "utf8");
const file = (name) => readFileSync(join(dir, name));
const bash = (script) => promisify(execFile)("bash", ["-euc", script], { cwd: dir, env, timeout: TIMEOUT_MS });
const servers = [];
const ISSUER = "https://ci.example.com";
const issuerKeys = generateKeyPairSync("ed25519");
const PROXY_LOGIN = { username: "staff", password: "secret" };

let browser, address, password, proxyBase;

function serve(command) {
  const child = spawn("bash", ["-c", `exec ${command}`], { cwd: dir, env, stdio: ["ignore", "ignore", "inherit"] });
  servers.push({ child, exited: once(child, "exit") });
}

const ctl = (line) =>
  bash(`conclavectl --endpoints=https://${address} --cacert=client-ca.pem --cert=root.pem --key=root.key ${line}`);

/** Returns the guide's commands before and after the start of the members, for ports of one loopback address. */
async function guideCommands() {
  address = await freeAddress();
  const ports = `declare -A AT2379=([m1]=${address} [m2]=${await freeAddress()} [m3]=${await freeAddress()})
    declare -A AT2380=([m1]=${await freeAddress()} [m2]=${await freeAddress()} [m3]=${await freeAddress()})`;
  const guide = manual("operations/three-machines.md")
    .replace(/192\.0\.2\.\d/g, address.split(":")[0])
    .replace(/IP(\[\$?\w+\]\}):(2379|2380)/g, "AT$2$1")
    .replace("subjectAltName=", "$&IP:127.0.0.1,");
  return guide.split("systemctl enable").map((part) => [ports, ...part.match(/(?<=^[$>] ).*/gm)].join("\n"));
}

before(async () => {
  browser = await launch();
  const [configure, operate] = await guideCommands();
  await bash(`${configure}\n(declare -f issue; declare -p leaf) >definitions`);
  writeFileSync(join(dir, "keys.json"), JSON.stringify({ keys: [issuerKeys.publicKey.export({ format: "jwk" })] }));
  for (const name of ["m1", "m2", "m3"])
    serve(
      `env $(sed s,/etc/conclave,${name}, ${name}/settings) conclave --data-dir=${name}/data --bcrypt-cost=4 --election-timeout=2000 --log-level=error --oidc-issuer=url=${ISSUER},audience=console,keys=keys.json`,
    );
  await until("all members serve", async () => !(await ctl("member list")).stdout.includes("unstarted"));
  // A linearizable read on each member ensures that all have applied a change of access.
  await bash(
    `. ./definitions\n${operate.replace(/auth enable|user grant-role .*/g, "$&; conclavectl endpoint health")}`,
  );
  password = file("alice.password").toString().trim();
  proxyBase = await startNginx();
});
after(async () => {
  for (const { child } of servers) child.kill("SIGKILL");
  await Promise.all([browser?.close(), ...servers.map(({ exited }) => exited)]);
  rmSync(dir, { recursive: true });
});

/** Starts the manual's server with a Basic login added, and returns the console's address. */
async function startNginx() {
  const listen = await freeAddress();
  await bash(`. ./definitions; issue ops ops 1; echo 'staff:{PLAIN}secret' >staff`);
  const server = /```nginx(.*?)```/s
    .exec(manual("console.md"))[1]
    .replace("listen 443", `auth_basic staff; auth_basic_user_file staff; listen ${listen}`)
    .replace(/(?<=proxy_pass https:\/\/)[^/]+/, address)
    .replaceAll("/etc/nginx", dir);
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((kind) => `${kind}_temp_path ${kind};`);
  const settings = "daemon off; master_process off; pid nginx.pid; events {}";
  writeFileSync(join(dir, "nginx.conf"), `${settings} http { access_log off; ${paths.join(" ")} ${server} }`);
  serve(`nginx -p "$PWD" -e stderr -c nginx.conf`);

  const base = `https://${listen}/conclave/`;
  await until("nginx asks for its login", async () => (await request(base)).status === 401);
  return base;
}

function openDirectly(certificate) {
  const origin = `https://${address}`;
  return Tab.open(browser, null, { base: `${origin}/ui/`, clientCertificates: [{ origin, ...certificate }] });
}

const openThroughNginx = () => Tab.open(browser, null, { base: proxyBase, httpCredentials: PROXY_LOGIN });

/** Signs a token that expires after `seconds`. A claim pads it to the size of a large CI system's. */
function issueToken(seconds) {
  const exp = Math.floor(Date.now() / 1000) + seconds;
  const claims = { iss: ISSUER, sub: "main", aud: "console", iat: exp - 3600, exp, padding: "x".repeat(4000) };
  const signed = [{ alg: "EdDSA" }, claims].map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"));
  return [...signed, sign(null, Buffer.from(signed.join(".")), issuerKeys.privateKey).toString("base64url")].join(".");
}

test("root's certificate logs nobody in, and adds no rights to a login", async () => {
  await assert.rejects(request(`https://${address}/ui/`));
  await ctl("user add guest:guest");
  const tab = await openDirectly({ cert: file("root.pem"), key: file("root.key") });
  await tab.visit("backups");
  await tab.logIn("guest", "guest");
  await tab.see("Permission denied");
  await tab.close();
});

test("an issuer's token logs in through nginx with its user's rights, until it is unbound", async () => {
  const binding = `deploy --issuer=${ISSUER} --subject=main`;
  await ctl("user add deploy --no-password");
  await ctl("role add deploy");
  await ctl("role grant-permission deploy --prefix readwrite deploys/");
  await ctl("user grant-role deploy deploy");
  await ctl(`user bind ${binding}`);
  const tab = await openThroughNginx();
  await tab.visit("keys?prefix=deploys/&view=tail");
  await tab.logIn("deploy", issueToken(-600));
  await tab.see("invalid user ID or password");
  await tab.logIn("deploy", issueToken(3600));
  await tab.see("Live", ".badge");
  await ctl("put deploys/web running");
  await tab.follow("deploys/web");
  await tab.click("Edit");
  await tab.fill("Value", "done");
  await tab.click("Save");
  await tab.see("done", "pre");
  await tab.visit("key?key=secret");
  await tab.see("Permission denied");

  await ctl(`user unbind ${binding}`);
  await tab.see("Your login has expired");
  await tab.close();
});

test("nginx passes a value of nearly the largest size", async () => {
  const post = async (method, message, token = "") => {
    const headers = { "x-conclave-console": "1", "grpc-metadata-token": token };
    const options = { method: "POST", auth: "staff:secret", headers, body: JSON.stringify(message) };
    return JSON.parse((await request(`${proxyBase}api/${method}`, options)).body);
  };
  const { token } = await post("Authenticate", { name: "alice", password });
  const entry = { key: encode("large"), value: encode("x".repeat(1_500_000)) };
  await post("Txn", { success: [{ request_put: entry }] }, token);
  assert((await post("Range", { key: entry.key }, token)).kvs[0].value === entry.value);
});

test("the guide's certificate and password open the console", async () => {
  const tab = await openDirectly({ pfx: file("console.p12"), passphrase: password });
  await tab.visit("overview");
  await tab.logIn("alice", password);
  await tab.see("3 of 3 voters");
  const [, release] = /m1 .*? (\d+\.\d+\.\d+) /.exec((await ctl("status")).stdout);
  await tab.see(release, "[data-title=Version]");
  await tab.close();
});

test("the console works under a path of nginx, with TLS and the proxy's own login", async () => {
  const tab = await openThroughNginx();
  await tab.visit("keys?view=tail");
  await tab.logIn("alice", password);
  await tab.see("Live", ".badge");
  await ctl("put deployed yes");
  await tab.follow("deployed");
  await tab.click("Edit");
  await tab.fill("Value", "through the proxy");

  const rejection = tab.page.waitForResponse((response) => !response.ok());
  await ctl("user passwd alice --interactive=false <<<changed");
  assert.notEqual((await rejection).status(), 401);
  await tab.logIn("alice", "changed");
  await tab.click("Save");
  await tab.see("through the proxy", "pre");
  await tab.close();
});
