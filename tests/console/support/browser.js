// Starts Chromium, and sets up a test file with a browser and a cluster.

import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { after, before, test } from "node:test";
import { chromium } from "playwright-core";
import { recordProblems } from "./checks.js";
import { Cluster, TIMEOUT_MS } from "./cluster.js";

export const PAGES = [
  "overview",
  "events",
  "map",
  "keys",
  "prefixes",
  "clients",
  "slow",
  "limits",
  "leases",
  "transactions",
  "jobs",
];

/** @import { Browser, BrowserContextOptions, Page as Tab } from "playwright-core" */

export function launch() {
  const executablePath = process.env.PATH?.split(delimiter)
    .map((directory) => join(directory, "chromium"))
    .find(existsSync);
  assert(executablePath, "chromium is not on the PATH; on Debian, run `apt-get install chromium`");
  return chromium.launch({ executablePath, args: ["--disable-gpu", "--disable-quic", "--disable-lcd-text"] });
}

/**
 * Starts a cluster for the tests of a file. `check` defines a test that has its own tab, and that also fails after any
 * problem that `recordProblems` finds. Its `settings` may choose a certificate, or another `url` than the first node's.
 * @param {(cluster: Cluster) => Promise<void>} prepare
 */
export function suite(prepare) {
  const cluster = new Cluster();
  /** @type {Browser} */
  let browser;
  before(async () => {
    browser = await launch();
    await prepare(cluster);
  });
  after(() => Promise.all([browser?.close(), cluster.stop()]));

  /**
   * @param {string} name
   * @param {(tab: Tab, problems: string[]) => Promise<void>} body
   * @param {() => BrowserContextOptions & { url?: string }} [settings]
   */
  function check(name, body, settings) {
    test(name, async (context) => {
      const { url = cluster.url, ...options } = settings?.() ?? {};
      const tab = await browser.newPage({ baseURL: `${url}/console/`, ...options });
      tab.setDefaultTimeout(TIMEOUT_MS);
      const problems = await recordProblems(tab, url);
      try {
        await body(tab, problems);
        assert.deepEqual(problems, []);
      } catch (error) {
        context.diagnostic([...problems, await tab.innerText("body")].join("\n"));
        throw error;
      } finally {
        await tab.close();
      }
    });
  }
  return { cluster, check };
}

/** @type {(tab: Tab, name: string) => import("playwright-core").Locator} */
export function card(tab, name) {
  return tab.getByRole("region", { name, exact: true });
}

/** @type {(tab: Tab, name: string) => Promise<void>} */
export function click(tab, name) {
  return tab
    .getByRole("button", { name, exact: true })
    .or(tab.getByRole("link", { name, exact: true }))
    .click();
}

/** @type {(tab: Tab, user: string, password?: string) => Promise<void>} */
export async function logIn(tab, user, password = "secret") {
  await tab.getByLabel("User").fill(user);
  await tab.getByLabel("Password").fill(password);
  await tab.keyboard.press("Enter");
}

/** @type {(tab: Tab, label: string, text: string) => Promise<void>} */
export async function search(tab, label, text) {
  await tab.getByLabel(label).fill(text);
  await tab.keyboard.press("Enter");
}

/**
 * Loads a page afresh, and waits for its data.
 * @type {(tab: Tab, page: string) => Promise<void>}
 */
export async function open(tab, page) {
  await tab.goto("about:blank");
  await tab.goto(`#/${page}`);
  await tab.locator(".shell:not(:has(.loading, [role=status] .neutral))").waitFor();
}
