// Loads what the members have recorded, and says for which times that is incomplete.

import { cluster, clusterUpdates } from "./cluster.js";
import { load } from "./resource.js";

/**
 * Like `load`, but does not wait for the interval while the response and the overview disagree on who responds.
 * @template {"charts" | "minutes" | "prefixes" | "slow"} N
 * @param {N} name
 * @param {{ signal: AbortSignal, intervalMs: number }} options
 */
export function loadHistory(name, options) {
  const history = load(name, {}, options);
  function reloadIfOutdated() {
    if (!history.data || ("local" in history.data && history.data.local)) return;
    const silent = history.data.missing.filter((it) => it.until_unix_ms === null).map((it) => it.member);
    if (cluster.data?.nodes.some(({ id, reachable }) => reachable === silent.includes(id))) history.reload();
  }
  clusterUpdates.addEventListener("update", reloadIfOutdated, { signal: options.signal });
  return history;
}

/**
 * The time until which the records of some member are missing.
 * @param {Missing[]} missing
 */
export function missingUntilMs(missing) {
  return Math.max(0, ...missing.map(({ until_unix_ms }) => until_unix_ms ?? Infinity));
}
