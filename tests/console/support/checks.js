// Checks of what a tab shows and does. The tests plant a defect for each of the general ones.

import assert from "node:assert/strict";
import axe from "axe-core";
import { eventually } from "./cluster.js";

/** @import { Locator, Page as Tab } from "playwright-core" */

/** @type {(locator: Locator, pattern: RegExp) => Promise<void>} */
export function shows(locator, pattern) {
  return eventually(async () => assert.match((await locator.allInnerTexts()).join("\n"), pattern));
}

/** @type {(table: Locator, column: string, expected: string[]) => Promise<void>} */
export function lists(table, column, expected) {
  const cells = table.locator(`td[data-label="${column}"]`);
  return eventually(async () => assert.deepEqual(await cells.allTextContents(), expected));
}

/**
 * Collects uncaught errors, violations of the content security policy, and requests for anything but the console.
 * @type {(tab: Tab, origin: string) => Promise<string[]>}
 */
export async function recordProblems(tab, origin) {
  /** @type {string[]} */
  const problems = [];
  tab.on("pageerror", (error) => problems.push(error.message));
  tab.on("request", (request) => {
    if (!request.url().startsWith(`${origin}/console`)) problems.push(`requested ${request.url()}`);
  });
  await tab.addInitScript(() => {
    document.addEventListener("securitypolicyviolation", (event) => {
      throw new Error(`violated ${event.effectiveDirective}`);
    });
  });
  return problems;
}

/** @param {Tab} tab Must be accessible and fit the screen, on a light desktop and on a dark phone. */
export async function assertUsable(tab) {
  await tab.evaluate(axe.source);
  for (const [width, colorScheme] of /** @type {const} */ ([
    [360, "dark"],
    [1280, "light"],
  ])) {
    await tab.setViewportSize({ width, height: 800 });
    await tab.emulateMedia({ colorScheme });
    const defects = await tab.evaluate(async () => {
      /** @type {axe.AxeResults} */
      const { violations } = await Reflect.get(window, "axe").run({ preload: false, resultTypes: ["violations"] });
      const wide = [...document.querySelectorAll("html, .card, .table")].filter(
        (box) => box.scrollWidth > box.clientWidth,
      );
      return [
        ...violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}`),
        ...wide.map((box) => `overflow: ${box.localName} ${box.className}`),
      ];
    });
    assert(defects.length === 0, `${tab.url()} at ${width} px:\n${defects.join("\n")}`);
  }
}
