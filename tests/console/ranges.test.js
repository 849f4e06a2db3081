// The map and the overview of a cluster whose partitions are ranges of keys.

import assert from "node:assert/strict";
import { card, open, suite } from "./support/browser.js";
import { assertUsable, lists, shows } from "./support/checks.js";
import { largeOverview, rangedOverview } from "./support/synthetic.js";
import { startLoad } from "./support/workload.js";

const { cluster, check } = suite((cluster) => cluster.start(1));

/** @type {(tab: import("playwright-core").Page, page: string, overview: Overview) => Promise<void>} */
async function openWith(tab, page, overview) {
  await tab.route("**/api/overview", (route) => route.fulfill({ json: overview }));
  await open(tab, page);
}

check("the map follows splits, a merge and the automatic settings", async (tab) => {
  const ranges = card(tab, "Ranges");
  await open(tab, "map");
  await shows(tab.locator(".figures"), /Automatic splits\s+Off/);
  assert.equal(await ranges.count(), 0);
  for (const key of ["m", "c"]) await cluster.run("partition", "split", `--at=${key}`);
  await lists(ranges, "Partition", ["Partition 3", "Partition 4", "Partition 2"]);
  await lists(ranges, "From", ["no bound", "c", "m"]);
  await lists(ranges, "Below", ["c", "m", "no bound"]);
  const load = startLoad(cluster, 50);
  await shows(ranges.locator('td[data-label="Requests/s"]').first(), /^[1-9]/);
  await cluster.kill(load);

  await cluster.run("partition", "merge", "3", "4");
  await lists(ranges, "Partition", ["Partition 5", "Partition 2"]);
  await cluster.run("partition", "auto", "--split-bytes=64MiB", "--split-rate=2500", "--merge-after=10m");
  await shows(tab.locator(".figures"), /Automatic splits\s+On.*64 MiB.*2,500 requests\/s.*1 MiB.*10 min/s);
  await assertUsable(tab);
});

check("bounds are sorted as bytes, stay text and fit the screen", async (tab) => {
  const [ranges, long] = [card(tab, "Ranges"), "w".repeat(1000)];
  await openWith(tab, "map", rangedOverview(["\0", "<img src=x>", "Z", "a\xe2\x80\xae", long, "\xff".repeat(1024)]));
  const short = ["\\x00", "<img src=x>", "Z", "a\\xe2\\x80\\xae", `${"w".repeat(80)}…`, `${"\\xff".repeat(20)}…`];
  await lists(ranges, "From", ["no bound", ...short]);
  await shows(tab.locator(".partitions .cell"), /^65535\n65528\n~65521\n65514\n65507\n65500\n65493$/);
  await tab.getByLabel("Partition 65500: Healthy").click();
  await lists(card(tab, "Replicas of partition 65500"), "From", [long]);
  await lists(card(tab, "Replicas of partition 65500"), "Below", ["\\xff".repeat(1024)]);
  await assertUsable(tab);
});

check("256 ranges are all listed, and their numbers fit their cells", async (tab) => {
  await openWith(tab, "map", rangedOverview(Array.from({ length: 255 }, (_, index) => `/users/${1000 + index}`)));
  assert.equal(await card(tab, "Ranges").locator("tbody tr").count(), 256);
  assert.doesNotMatch(await card(tab, "Ranges").innerText(), /hashed/);
  const overflowing = await tab
    .locator(".cell")
    .evaluateAll((cells) => cells.filter((cell) => cell.scrollWidth > cell.clientWidth).length);
  assert.equal(overflowing, 0);
});

check("ranges of a hashed partition are not shown as complete", async (tab) => {
  const overview = rangedOverview(["m"]);
  overview.partitions.unshift(largeOverview().partitions[1]);
  await openWith(tab, "map", overview);
  await lists(card(tab, "Ranges"), "Below", ["no bound", "m", "no bound"]);
  await shows(card(tab, "Ranges"), /Keys are also hashed/);
});

check("a merge is not shown as a growth", async (tab) => {
  const copy = { running: true, bytes_done: 1024, bytes_left: 3072, stopped: false };
  const growth = { ...copy, goal: 2, splits_done: 0, splits_left: 0, source: 65_535, merged_with: 65_528 };
  const overview = { ...rangedOverview(["c", "m"]), growth };
  await openWith(tab, "overview", overview);
  await shows(card(tab, "Needs attention"), /Merging partitions 65535 and 65528/);
  await open(tab, "map");
  await shows(card(tab, "Merging partitions 65535 and 65528"), /65528\s+This merge\s+25% · 1 KiB of 4 KiB\s*$/);

  await openWith(tab, "map", { ...overview, growth: { ...growth, goal: 6, splits_left: 3, merged_with: null } });
  await shows(card(tab, "Growing to 6 partitions"), /Partition 65535\s+25% .*0 of 3/s);
});

check("advice is shown with or without a command", async (tab) => {
  for (const [command, expected] of /** @type {const} */ ([
    ["", /partition 7 is large$/],
    ["sinew partition auto", /partition 7 is large: sinew partition auto$/],
  ])) {
    await tab.route("**/api/advice", (route) => route.fulfill({ json: { finding: "partition 7 is large", command } }));
    await open(tab, "overview");
    await shows(card(tab, "Findings"), expected);
  }
});
