// What the console shows while nodes fail and return.

import { setTimeout as sleep } from "node:timers/promises";
import { card, click, open, suite } from "./support/browser.js";
import { lists, shows } from "./support/checks.js";
import { largeOverview } from "./support/synthetic.js";

let startedMs = 0;
const { cluster, check } = suite(async (cluster) => {
  await cluster.start(3);
  startedMs = Date.now();
});

check("the failure of a backup stays text, and the history ID is shown", async (tab) => {
  const json = largeOverview();
  json.copies = [{ archive: "/<i>a</i>", revision: "7", lag_ms: 0, lagging: false, failing: true }];
  json.findings = [{ severity: "warning", text: "The backup to /<i>a</i> cannot store <b>it</b>." }];
  await tab.route("**/api/overview", (route) => route.fulfill({ json }));
  await open(tab, "overview");
  await shows(card(tab, "Findings"), /<i>a<\/i> cannot store <b>it<\/b>/);
  await shows(card(tab, "Backups and standby"), /<i>a<\/i>\s+Failing/);
  await shows(tab.locator(".account"), /History\s+00c0ffee5eed1234/);
});

check("a killed node, a lost quorum, an unreachable member and the recovery appear without a reload", async (tab) => {
  const [members, banner, status] = [card(tab, "Members"), tab.getByRole("alert"), card(tab, "Status")];
  await open(tab, "overview");
  await shows(members, /node1.*node2.*node3/s);
  await shows(status, /^Available$/m);
  await shows(card(tab, "Fault tolerance"), /Can lose 1 node/);

  await cluster.kill(cluster.nodes[2].process);
  await lists(members, "State", ["Serving", "Serving", "Unreachable"]);
  await shows(status, /Available, at risk/);
  await shows(card(tab, "Fault tolerance"), /Cannot lose a node/);
  await shows(card(tab, "Findings"), /node3/);
  await click(tab, "Map");
  await shows(card(tab, "Nodes and zones"), /node3\s+Unreachable/);
  await shows(tab.locator(".figures .warning"), /^2 of 3$/m);
  await shows(card(tab, "Replicas"), /Serving\s+Leader/);
  await click(tab, "Overview");

  await cluster.kill(cluster.nodes[1].process);
  await shows(banner, /may be stale/);
  await shows(status, /Unavailable/);
  await shows(card(tab, "Fault tolerance"), /No quorum/);
  await shows(card(tab, "Findings").getByRole("listitem"), /^Critical\s+node2, node3 do not respond/);

  await cluster.kill(cluster.nodes[0].process);
  await shows(banner, /Cannot reach node1\. The last update was at/);
  await shows(status, /Unknown/);

  cluster.nodes.forEach((node) => cluster.serve(node));
  await lists(members, "State", ["Serving", "Serving", "Serving"]);
  await shows(banner, /^$/);
});

check("charts and lists mark the time before a member's restart", async (tab) => {
  // A member that starts in the first five seconds of a cluster counts as one of its founders.
  await sleep(Math.max(0, startedMs + 6000 - Date.now()));
  await cluster.kill(cluster.nodes[2].process);
  cluster.serve(cluster.nodes[2]);
  for (const page of ["overview", "clients", "prefixes", "slow"]) {
    await open(tab, page);
    await shows(tab.locator(".notice"), /statistics from before its start are missing: .*node3 at \d\d:\d\d:\d\d\./);
  }
  await open(tab, "overview");
  await shows(card(tab, "Requests"), /Shaded times lack a member's statistics/);
  await card(tab, "Requests").locator(".incomplete[d^=M]").waitFor();
});
