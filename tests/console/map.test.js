// The map of a partitioned cluster.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { card, open, suite } from "./support/browser.js";
import { assertUsable, lists, shows } from "./support/checks.js";
import { eventually } from "./support/cluster.js";
import { largeOverview } from "./support/synthetic.js";

const { cluster, check } = suite(async (cluster) => {
  await cluster.start(3, "--partitions=16", "--replication-factor=1");
  for (let index = 0; index < 32; index++) await eventually(() => cluster.put(`/${index}/data`, randomBytes(100_000)));
  await cluster.run("node", "list", "--wait");
});

check("a move shows its progress, and then the new placement", async (tab) => {
  const [moves, nodes] = [card(tab, "Moves"), card(tab, "Nodes and zones")];
  await open(tab, "map");
  await cluster.run("node", "pause");
  await cluster.run("node", "drain", "node3", "--no-wait");
  await shows(moves, /0 running · \d waiting · [\d.]+ [KM]iB left.*node3\s+node\d\s+Waiting/s);
  // The members' timers keep a move running for several seconds. Frequent polls see it even on a busy machine.
  await tab.evaluate(`import("./core/cluster.js").then(({ cluster }) => setInterval(cluster.reload, 300))`);
  await cluster.run("node", "resume");
  await Promise.all([
    shows(moves, /Partition \d+\s+node3\s+\S+\s+\d+% ·/s),
    nodes
      .getByTitle(/leaving/i)
      .first()
      .waitFor(),
  ]);
  await moves.waitFor({ state: "detached" });
  await shows(nodes, /node3\s+Drained\s+Leads 0 of 0/);
});

check("50 nodes and 256 partitions fit the screen and work with the keyboard", async (tab) => {
  await tab.route("**/api/overview", (route) => route.fulfill({ json: largeOverview() }));
  await open(tab, "overview");
  await shows(card(tab, "Members"), /revision 9007199254740993.*node48.*node01.*See all 50/s);
  await open(tab, "map");
  assert.equal(await tab.locator(".node").count(), 50);
  assert.equal(await tab.getByTitle(/: Leader$/).count(), 256);
  await shows(card(tab, "Moves"), /node12\s+node02\s+25% · 100 MiB of 400 MiB/);

  await tab.getByLabel("Partition 0: Healthy").focus();
  for (const key of ["ArrowRight", "ArrowRight", "Enter"]) await tab.keyboard.press(key);
  await lists(card(tab, "Replicas of partition 2"), "Lag", ["0 entries", "12,000 entries", "0 entries"]);
  await shows(tab.locator(".node[data-selected] h4"), /^node03\nnode04\nnode05$/);
  assert.equal(await tab.locator(":focus").innerText(), "~2");
  await assertUsable(tab);
});
