// Fills a cluster with what a small application would store, so that every page has something to show.

/** @import { Cluster } from "./cluster.js" */

/** @param {Cluster} cluster */
export async function populate(cluster) {
  for (const replicas of [2, 3, 5]) {
    await cluster.put("/config/checkout", JSON.stringify({ image: "checkout:4.2", replicas, regions: ["eu", "us"] }));
  }
  for (let index = 1; index <= 4; index++) await cluster.put(`/machines/m${index}`, "version 1");
  await cluster.run("job", "submit", "rollout", "--from-keys=/machines/");
  const lease = (await cluster.run("lease", "grant", "3600")).split(" ")[1];
  await cluster.run("put", "/services/checkout/1", "10.0.4.17:8443", `--lease=${lease}`);
  for (let contender = 0; contender < 2; contender++) cluster.spawn("lock", "/locks/deploy", "--ttl=600");
}

/** @type {(cluster: Cluster, rate: number, duration?: string) => import("node:child_process").ChildProcess} */
export function startLoad(cluster, rate, duration = "30m") {
  const keys = ["--prefix=/orders/eu-", "--directories=6", "--key-pattern=zipf"];
  const mix = ["--workload=mixed", "--read-ratio=0.7", `--rate=${rate}`, `--duration=${duration}`];
  return cluster.spawn("bench", `--endpoints=${cluster.nodes.map((node) => node.url)}`, ...keys, ...mix);
}
