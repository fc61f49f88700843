// Measures the data that each page loads from a large store, and the CPU time that an open console costs each member.
// Prints Markdown tables, and fails if a page exceeds its budget.

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { cpus } from "node:os";
import { setTimeout } from "node:timers/promises";
import { parseArgs } from "node:util";
import { launch, Tab } from "../tests/support/browser.js";
import { Cluster, until } from "../tests/support/cluster.js";

const MAX_CALLS = 10;
const MAX_BYTES = 256 << 10;
const MAX_CPU_PERCENT = 1;
/** Each page, and a text that shows that it has loaded. */
const PAGES = {
  overview: "conclave-2",
  keys: "nested/",
  "keys?prefix=flat/": "Next page",
  "keys?prefix=nested/": "Name",
  "keys?search=absent": "0 found",
  "key?key=flat/0&view=history": "was created",
  services: "No services",
  locks: "No locks",
  leases: "No leases",
  load: "By client",
};

const { values: options } = parseArgs({
  options: {
    keys: { type: "string", default: "1000000" },
    seconds: { type: "string", default: "30" },
  },
});

/** Returns each member's CPU use over a period, in percent of one core. */
async function cpuPercent(cluster, seconds) {
  const nanoseconds = ({ process: { pid } }) =>
    readdirSync(`/proc/${pid}/task`).reduce(
      (sum, task) => sum + Number.parseInt(readFileSync(`/proc/${pid}/task/${task}/schedstat`, "utf8"), 10),
      0,
    );
  const before = cluster.members.map(nanoseconds);
  await setTimeout(seconds * 1000);
  return cluster.members.map((member, index) => (nanoseconds(member) - before[index]) / seconds / 1e7);
}

/** The status that every page polls is counted only for the overview. */
async function measurePage(tab, route, text) {
  const responses = [];
  const counted = route === "overview" ? /\/api\// : /\/api\/(?!Info|Overview)/;
  const record = (response) => counted.test(response.url()) && responses.push(response);
  tab.page.on("response", record);
  await tab.visit(route);
  await tab.see(text, "main");
  tab.page.off("response", record);
  const bytes = Buffer.concat(await Promise.all(responses.map((response) => response.body()))).length;
  console.log(`| \`${route}\` | ${responses.length} | ${(bytes / 1000).toFixed(1)} |`);
  assert(responses.length <= MAX_CALLS && bytes <= MAX_BYTES, `${route} exceeds its budget`);
}

const browser = await launch();
const cluster = await Cluster.start({ flags: () => ["--max-txn-ops=1000"] });
try {
  await cluster.putMany(options.keys / 2, (index) => `flat/${index}`, 1000);
  await cluster.putMany(options.keys / 2, (index) => `nested/${Math.floor(index / 1000)}/${index}`, 1000);
  await until("the members are idle", async () => Math.max(...(await cpuPercent(cluster, 5))) < 10);
  const closed = await cpuPercent(cluster, options.seconds);
  const tab = await Tab.open(browser, cluster);
  const hardware = `${cpus().length} cores of ${cpus()[0].model}`;
  console.log(`${Number(options.keys).toLocaleString("en")} keys, on ${hardware}.\n`);
  console.log("| Page | Calls | Response kB |\n|---|--:|--:|");
  for (const [route, text] of Object.entries(PAGES)) await measurePage(tab, route, text);
  await tab.visit("overview");
  const open = await cpuPercent(cluster, options.seconds);
  console.log("\n| Member | CPU without a console | With the overview open |\n|---|--:|--:|");
  for (const [index, percent] of open.entries()) {
    const member = index === 0 ? "Serving the page" : "Other";
    console.log(`| ${member} | ${closed[index].toFixed(2)}% | ${percent.toFixed(2)}% |`);
  }
  assert(
    open.every((percent, index) => percent - closed[index] < MAX_CPU_PERCENT),
    "an idle console costs too much CPU time",
  );
  await tab.close();
} finally {
  await Promise.all([browser.close(), cluster.stop()]);
}
