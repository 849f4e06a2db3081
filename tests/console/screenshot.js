// Writes the README's picture: three members under a varying load. See docs/formats/console.md.

import { setTimeout as sleep } from "node:timers/promises";
import { launch, open } from "./support/browser.js";
import { Cluster } from "./support/cluster.js";
import { startLoad } from "./support/workload.js";

const browser = await launch();
const cluster = new Cluster();
try {
  await cluster.start(3);
  startLoad(cluster, 600);
  await sleep(3000);
  const tab = await browser.newPage({ baseURL: `${cluster.url}/console/`, viewport: { width: 1280, height: 796 } });
  await open(tab, "overview");
  for (const rate of [100, 400, 200, 600, 300]) {
    startLoad(cluster, rate, "15s");
    await sleep(11_600);
  }
  await tab.screenshot({ path: "docs/images/console.png" });
} finally {
  await Promise.all([browser.close(), cluster.stop()]);
}
