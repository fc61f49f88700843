// Opens the console in headless Chromium, and fails on script errors, policy violations and requests to other hosts.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { fileURLToPath } from "node:url";
import { chromium } from "playwright-core";
import { PASSWORD, TIMEOUT_MS, until } from "./cluster.js";

export const LAPTOP = { width: 1366, height: 860 };
export const PHONE = { width: 360, height: 740 };

export function launch(...moreArgs) {
  const executablePath = process.env.CHROMIUM ?? execFileSync("sh", ["-c", "command -v chromium"]).toString().trim();
  const args = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    ...moreArgs,
  ];
  return chromium.launch({ executablePath, args });
}

export class Tab {
  problems = [];

  static async open(browser, cluster, { base = `${cluster.member.url}/ui/`, ...options } = {}) {
    const tab = new Tab();
    tab.base = base;
    tab.page = await browser.newPage({ viewport: LAPTOP, ignoreHTTPSErrors: true, ...options });
    const { page, problems } = tab;
    page.setDefaultTimeout(TIMEOUT_MS);
    page.on("pageerror", (error) => problems.push(error.stack));
    page.on("console", (message) => {
      const isFailedCall = message.location().url.startsWith(`${tab.base}api/`);
      if (message.type() === "error" && !isFailedCall) problems.push(message.text());
    });
    page.on("request", (request) => request.url().startsWith(tab.base) || problems.push(`requested ${request.url()}`));
    if (process.env.CONSOLE_FROM_SOURCE) {
      await page.route(/\.(js|css|svg)$/, (route) => {
        const name = route.request().url().slice(tab.base.length);
        return route.fulfill({ path: fileURLToPath(new URL(`../../src/${name}`, import.meta.url)) });
      });
    }
    return tab;
  }

  /** Opens a page afresh, even if it is the current one. Returns once the previous page is gone. */
  async visit(route) {
    const url = new URL(`#/${route}`, this.base).href;
    if (url === this.page.url()) return this.page.reload();
    const previous = await this.page.$(".shell h1");
    await this.page.goto(url);
    await previous?.waitForElementState("hidden");
  }

  async logIn(name, password = PASSWORD) {
    await this.fill("User name", name);
    await this.fill("Password", password);
    await this.click("Log in");
  }

  /**
   * Runs `action`, and returns the route of the next call of `method`, which waits until the test handles it.
   * The interception stays on, because ending it would race with the page's polling.
   */
  async intercept(method, action) {
    let held;
    await this.page.route(`**/api/${method}`, async (route) => {
      if (held) await route.fallback();
      else held = route;
    });
    await action();
    return until(`${method} is called`, () => held);
  }

  /** Waits for an element that contains the text. */
  see = (text, selector = "body") => this.page.locator(selector, { hasText: text }).first().waitFor();

  click = (name) => this.page.getByRole("button", { name, exact: true }).first().click();

  follow = (name) => this.page.getByRole("link", { name, exact: true }).first().click();

  fill = (label, text) => this.page.getByLabel(label).fill(text);

  submitDialog = () => this.page.locator("dialog .primary").click();

  dialogClosed = () => this.page.locator("dialog").waitFor({ state: "detached" });

  texts = (selector) => this.page.locator(selector).allTextContents();

  assertNoProblems = () => assert.deepEqual(this.problems.splice(0), []);

  /** Pauses the live tail, and waits until its watch is closed, which happens after the next frame. */
  async pauseTail() {
    const closed = this.page.waitForEvent("requestfailed", (request) => request.url().endsWith("/api/Watch"));
    await Promise.all([closed, this.click("Pause")]);
  }

  async close() {
    await this.page.close();
    this.assertNoProblems();
  }
}
