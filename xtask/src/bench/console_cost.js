// Measures the CPU use of an idle cluster and of the browser, with the console closed and with each page open.
// `cargo xtask bench console` runs it in a copy of tests/console, with the arguments SECONDS NODES [FLAGS OF SERVE...].

import { existsSync, readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { launch, open, PAGES } from "./support/browser.js";
import { Cluster } from "./support/cluster.js";
import { populate } from "./support/workload.js";

const SETTLE_MS = 10_000;

const [seconds, size, ...flags] = process.argv.slice(2);
const browser = await launch();
const cluster = new Cluster();
try {
  await cluster.start(Number(size), ...flags);
  await populate(cluster);
  const devtools = await browser.newBrowserCDPSession();
  const tab = await browser.newPage({ baseURL: `${cluster.url}/console/` });
  console.log("Percent of one core:\n\n| page | serving member | all members | browser |\n|---|---|---|---|");
  for (const page of [null, ...PAGES, null]) {
    await (page ? open(tab, page) : tab.goto("about:blank"));
    await sleep(SETTLE_MS);
    const members = cluster.nodes.map((node) => Number(node.process?.pid));
    const { processInfo } = await devtools.send("SystemInfo.getProcessInfo");
    const groups = [members.slice(0, 1), members, processInfo.map(({ id }) => id)];
    console.log(`| ${page ?? "(closed)"} | ${(await Promise.all(groups.map(measure))).join(" | ")} |`);
  }
} finally {
  await Promise.all([browser.close(), cluster.stop()]);
}

/** @param {number[]} pids */
async function measure(pids) {
  const before = pids.map(cpuTicks);
  await sleep(1000 * Number(seconds));
  const used = pids.reduce((sum, pid, index) => sum + Math.max(0, cpuTicks(pid) - before[index]), 0);
  return (used / Number(seconds)).toFixed(2);
}

/**
 * User and system time in hundredths of a second, or 0 if the process has exited, as the browser's idle ones do.
 * @param {number} pid
 */
function cpuTicks(pid) {
  if (!existsSync(`/proc/${pid}`)) return 0;
  const fields = readFileSync(`/proc/${pid}/stat`, "utf8").replace(/.*\) /, "").split(" ");
  return Number(fields[11]) + Number(fields[12]);
}
