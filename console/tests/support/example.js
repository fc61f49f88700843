// Example data, and a tour of every page that shows it.

import { directory, encode, request, until } from "./cluster.js";
import { lockAs } from "./lock-session.js";
import { createZnodes, digestOf } from "./zookeeper.js";

export const MARKUP = `<img src=x onerror=alert(1)><script>alert("&amp;")`;
const SETTINGS = "config/checkout/settings";
const settings = (timeout_ms, ...providers) =>
  JSON.stringify({ currency: "EUR", timeout_ms, retry: { attempts: 3, jitter: true }, providers });

/** Adds an entry to a lock's queue, as etcd's clients do. Returns its lease. */
export async function enqueue(cluster, name, value) {
  const lease = await cluster.grant();
  await cluster.put(`${name}/${BigInt(lease).toString(16)}`, value, lease);
  return lease;
}

export function register(cluster, service, index, status, extra = {}) {
  const checks = [{ name: "Heartbeat", ttl_ms: 3_600_000, status }];
  const instance = {
    service,
    id: `${service}-${index}`,
    host: `192.0.2.${10 + index}`,
    port: 8080,
    zone: `eu-west-1${"abc"[index % 3]}`,
    tags: ["v2.14", "grpc"],
    checks,
    ...extra,
  };
  return cluster.call("conclave/registry/register", { instance });
}

/** Fills a new cluster and enables authentication. */
export async function populate(cluster) {
  await until("the cluster supports znodes and services", async () => {
    const { body } = await request(`${cluster.member.url}/metrics`);
    return Number(/^conclave_feature_level (\d+)/m.exec(body)[1]) >= 3;
  });
  await createZnodes(cluster.member, {
    "/kafka": '{"version":1,"cluster":"events"}',
    "/kafka/brokers": "",
    "/kafka/brokers/ids": "",
    "/kafka/controller_epoch": "12",
    [`/${MARKUP}`]: MARKUP,
  });
  await createZnodes(cluster.member, { "/kafka/config": "retention.ms=86400000\r\ncleanup.policy=delete\r\n" }, [
    "digest",
    digestOf("kafka", "secret"),
  ]);
  await cluster.ctl(["put", "config/checkout/legacy-tax", '{"rate":0.19}']);
  await cluster.ctl(["del", "config/checkout/legacy-tax"]);
  await cluster.putMany(250, (index) => `jobs/queued/${1000 + index}`);
  await cluster.putMany(24, (index) => `config/checkout/${index % 3 ? "regions" : "experiments"}/${index}`);
  for (const value of [settings(2000, "card"), settings(2000, "card", "invoice"), settings(1500, "card", "invoice")])
    await cluster.ctl(["put", SETTINGS, value]);
  await cluster.put("config/checkout/database-url", "postgres://checkout@db.example:5432/orders?sslmode=verify-full");
  await cluster.put("config/checkout/banner", "Free shipping until Sunday", await cluster.grant(86_400));
  await cluster.put(
    "config/checkout/routing.bin",
    Array.from({ length: 90 }, (_, index) => index * 37),
  );
  const services = {
    checkout: ["PASSING", "PASSING", "WARNING", "CRITICAL"],
    inventory: ["PASSING", "PASSING"],
    search: ["PASSING", "PASSING", "CRITICAL"],
  };
  for (const [service, statuses] of Object.entries(services)) {
    for (const [index, status] of statuses.entries()) await register(cluster, service, index, status);
  }
  await register(cluster, "checkout", 4, "PASSING");
  await cluster.call("conclave/registry/setcheck", {
    service: "checkout",
    id: "checkout-4",
    status: "CRITICAL",
    output: "HTTP status 503",
  });
  await cluster.post("/v3/maintenance/snapshot");
  await cluster.addUser(
    "checkout",
    { permType: "READWRITE", ...directory("config/checkout/") },
    directory("inventory/"),
    { key: encode("jobs/queued/1000") },
  );
  await cluster.enableAuth();

  // Enabling authentication would end these sessions' streams.
  for (const index of [0, 1, 2]) {
    const process = { host: `node-${index}.example`, pid: 4100 + index, program: "scheduler" };
    const member = cluster.members[index % cluster.members.length];
    await lockAs(member, cluster.token, "elections/scheduler", process, `scheduler-${index}.example:7000`);
  }
  await enqueue(cluster, "locks/nightly-report", "");
  await lockAs(cluster.member, cluster.token, "locks/nightly-report", { host: MARKUP, pid: 1, program: MARKUP });
  await cluster.hold("locks/schema-migration/", ["lock", "--ttl=600", "locks/schema-migration"]);
}

/** Opens a lock's page with an answer that is hard to cause for real. It covers the last hour. */
export async function troubledTimeline(tab) {
  const now = Date.now();
  const at = (minute) => ({ revision: String(100 + minute), time_ms: String(now - (60 - minute) * 60_000) });
  const span = (host, start, end, cause, text) => {
    const client = { host, pid: 4121, program: "scheduler", user: "app" };
    return { token: start.revision, client, start, end, ending: end && { cause, text } };
  };
  const spans = [
    { token: "10", start: { revision: "10" }, end: at(0), ending: {} },
    span("app-0", at(0), at(10), "RELEASED", "released"),
    span("app-1", at(10), at(40), "FAILED_CHECK", "failed its check: HTTP status 503"),
    span("app-2", at(40), { ...at(43), member_time_ms: at(44).time_ms }, "FELL_SILENT", "fell silent"),
    { kind: "SUMMARY", changes: "1204", start: at(48), end: at(52) },
    span("app-3", at(52)),
  ];
  const gaps = [{ from: at(43), to: at(48), text: "the member received a snapshot instead of the writes" }];
  await tab.page.route("**/api/Timeline", (route) =>
    route.request().postDataJSON().name === encode("troubled")
      ? route.fulfill({ json: { spans, gaps, complete_since: at(-5), now_ms: String(now) } })
      : route.fallback(),
  );
  await tab.visit("lock?name=troubled");
  await tab.see("app-3", ".timeline");
}

const page = (route, text) => async (tab) => {
  await tab.visit(route);
  await tab.see(text, "main");
};

/** Each step opens one view of the example data. They run in order, as root. */
export const TOUR = {
  keys: page("keys?prefix=config/checkout/", "database-url"),
  "delete-prefix": async (tab) => {
    await tab.click("Delete prefix");
    await tab.see("This deletes");
  },
  search: page("keys?search=nothing", "No matching keys"),
  hex: page("key?key=config/checkout/routing.bin", "000010"),
  history: page(`key?key=${SETTINGS}&view=history`, "was created at"),
  revert: async (tab) => {
    await tab.click("Revert to this version");
    await tab.see("This overwrites");
  },
  deleted: page("keys?prefix=config/&view=deleted", "legacy-tax"),
  "deleted-key": page("key?key=config/checkout/legacy-tax", "was deleted at"),
  key: page(`key?key=${SETTINGS}`, "currency"),
  conflict: async (tab, cluster) => {
    await tab.click("Edit");
    await tab.fill("Value", settings(900, "card", "invoice"));
    await cluster.put(SETTINGS, settings(1500, "card", "wallet"));
    await tab.click("Save");
    await tab.see("Not saved");
  },
  "new-key": page("new-key?prefix=config/", "Draft"),
  discard: async (tab) => {
    await tab.follow("Continue editing");
    await tab.see(SETTINGS, "h1");
    await tab.click("Cancel");
    await tab.see("Discard your changes?");
  },
  tail: async (tab, cluster) => {
    await tab.click("Discard");
    await tab.visit("keys?prefix=deploys/&view=tail");
    await tab.see("Live", ".badge");
    for (const state of ["pending", "running"]) await cluster.put("deploys/checkout", JSON.stringify({ state }));
    await cluster.call("kv/deleterange", directory("deploys/"));
    await tab.see("Delete", "td");
  },
  services: page("services", /inventory.*last 24 hours/s),
  service: page("service?name=checkout", /checkout-3.*Complete since/s),
  locks: page("locks", /schema-migration.*conclavectl on .*Process \d+, user root/),
  lock: page("lock?name=elections/scheduler", /Waiting.*scheduler on node-2.example.*scheduler-2/),
  timeline: troubledTimeline,
  leases: page("leases", "banner"),
  lease: async (tab) => {
    await tab.page.locator("td a").first().click();
    await tab.see("Time to live");
  },
  znodes: page("znodes?path=/kafka", "controller_epoch"),
  "znode-editor": async (tab) => {
    await tab.follow("config");
    await tab.see("retention.ms");
    await tab.click("Edit");
    await tab.see("ZooKeeper password");
  },
  "new-znode": page("new-znode?path=/kafka", "Draft"),
  load: page("load", "By client"),
  access: page("access", /checkout.*checkout/),
  user: page("user?name=checkout", "Revoke"),
  password: async (tab) => {
    await tab.click("Change password");
    await tab.see("Repeat the password");
  },
  role: page("role?name=checkout", "inventory/"),
  backups: page("backups", "Snapshot in etcd's format"),
  overview: page("overview", "conclave-2"),
};
