// The cluster's overview and its recent samples. They outlive a visit, because the banner and several pages show them.

import { load } from "./resource.js";

export const HISTORY_MS = 3_600_000;

/** @type {Resource<Overview> & { samples: Sample[], receivedMs: number }} */
export const cluster = { samples: [], receivedMs: 0, reload() {} };

/** Dispatches "update" for each new overview. */
export const clusterUpdates = new EventTarget();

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
  cluster.samples = cluster.samples.filter(({ unix_ms }) => now - HISTORY_MS <= unix_ms && unix_ms < now);
  cluster.samples.push(sampleOf(data));
  clusterUpdates.dispatchEvent(new Event("update"));
}

/** @type {(overview: Overview) => Sample} */
function sampleOf({ unix_ms, load, nodes }) {
  /** @type {(field: "bytes" | "disk_free_bytes" | "memory_bytes" | "cpu_cores") => number[]} */
  const known = (field) => nodes.flatMap((node) => node[field] ?? []).sort((a, b) => a - b);
  return {
    unix_ms,
    members: known("bytes").length,
    load,
    bytes: known("bytes").reduce((sum, used) => sum + used, 0),
    bytes_max: known("bytes").at(-1) ?? null,
    disk_free_bytes_min: known("disk_free_bytes").at(0) ?? null,
    memory_bytes_max: known("memory_bytes").at(-1) ?? null,
    cpu_cores_max: known("cpu_cores").at(-1) ?? null,
  };
}

/**
 * Numbers say nothing about the order of ranges. Hashed partitions have no bounds, and stay in the order of numbers.
 * @type {(a: Partition, b: Partition) => number}
 */
function byLowerBound(a, b) {
  const [one, other] = [a, b].map(({ range }) => atob(range?.key ?? ""));
  return Number(one > other) - Number(one < other);
}
