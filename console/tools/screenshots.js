// Saves a screenshot of every page, in both themes and at two widths, to the directory in the first argument.
// Further arguments select pages by name.

import { join } from "node:path";
import { setTimeout } from "node:timers/promises";
import { LAPTOP, launch, PHONE, Tab } from "../tests/support/browser.js";
import { Cluster } from "../tests/support/cluster.js";
import { populate, TOUR } from "../tests/support/example.js";

/** The time that the overview's charts take to fill. */
const CHART_SPAN_MS = 30_000;

const [directory, ...selected] = process.argv.slice(2);

async function capture({ page }, name) {
  if (selected.length > 0 && !selected.includes(name)) return;
  await page.mouse.move(0, 0);
  for (const [device, viewport] of Object.entries({ phone: PHONE, laptop: LAPTOP })) {
    await page.setViewportSize(viewport);
    for (const colorScheme of ["dark", "light"]) {
      await page.emulateMedia({ colorScheme });
      await page.screenshot({
        path: join(directory, `${name}-${device}-${colorScheme}.png`),
        fullPage: true,
        caret: "initial",
      });
    }
  }
}

/** Gives the charts and the load page something to show. */
async function generateLoad(cluster, signal) {
  for (let round = 0; !signal.aborted; round++) {
    if (round % 100 === 0) await cluster.callConsole("Activity");
    await Promise.all([
      cluster.put(`jobs/running/${round % 40}`, "x".repeat(500)),
      ...["config/checkout/settings", "config/checkout/banner", "inventory/stock"].map(cluster.get),
      setTimeout(200 + 80 * Math.sin(round / 20)),
    ]);
  }
}

const browser = await launch();
const cluster = await Cluster.start({ tls: true });
const done = new AbortController();
try {
  await populate(cluster);
  const load = generateLoad(cluster, done.signal).catch(console.error);
  const tab = await Tab.open(browser, cluster);
  await tab.visit("overview");
  await tab.see("Log in");
  await capture(tab, "login");
  await tab.logIn("root");
  await tab.see("Members");
  await setTimeout(CHART_SPAN_MS);
  for (const [name, open] of Object.entries(TOUR)) {
    await open(tab, cluster);
    await capture(tab, name);
  }
  done.abort();
  await load;
  for (const member of cluster.members.slice(1)) await cluster.kill(member);
  await tab.see("Quorum lost");
  await capture(tab, "quorum-lost");
  await tab.close();
} finally {
  done.abort();
  await Promise.all([browser.close(), cluster.stop()]);
}
