// The cluster's overview and its recent samples. They outlive a visit, because the banner and several pages show them.

import { load } from "./resource.js";

export const HISTORY_MS = 600_000;

/** @typedef {{ unixMs: number, load: Load | null, bytes: number[] }} Sample */

/** @type {Resource<Overview> & { samples: Sample[], receivedMs: number }} */
export const cluster = { samples: [], receivedMs: 0, reload() {} };

/** @type {(signal: AbortSignal, intervalMs: number) => void} */
export function followCluster(signal, intervalMs) {
  cluster.reload = load("overview", {}, { signal, intervalMs, onResult: record }).reload;
}

/** Discards what the previous user has seen. */
export function forgetCluster() {
  Object.assign(cluster, { data: undefined, error: undefined, samples: [], receivedMs: 0 });
}

/** @param {Id} id */
export function memberName(id) {
  return cluster.data?.nodes.find((node) => node.id === id)?.name || id;
}

/** @param {Resource<Overview>} result */
function record({ data, error }) {
  cluster.error = error;
  if (error || !data) return;
  // Until a cluster manages placement, only a member itself knows its zone. It should keep its place on the map.
  for (const node of data.nodes.filter(({ reachable }) => !reachable)) {
    node.zone ||= cluster.data?.nodes.find(({ id }) => id === node.id)?.zone ?? "";
  }
  data.partitions.sort(byLowerBound);
  cluster.data = data;
  cluster.receivedMs = Date.now();
  const now = data.unix_ms;
  cluster.samples = cluster.samples.filter(({ unixMs }) => now - HISTORY_MS <= unixMs && unixMs < now);
  cluster.samples.push({ unixMs: now, load: data.load, bytes: data.nodes.flatMap((node) => node.bytes ?? []) });
}

/**
 * Numbers say nothing about the order of ranges. Hashed partitions have no bounds, and stay in the order of numbers.
 * @type {(a: Partition, b: Partition) => number}
 */
function byLowerBound(a, b) {
  const [one, other] = [a, b].map(({ range }) => atob(range?.key ?? ""));
  return Number(one > other) - Number(one < other);
}
