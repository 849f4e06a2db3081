// Leases with their keys, and the locks and elections. Each list has its own pages.

import { keyLink, leaseLink } from "../components/data.js";
import { empty, loaded, notice } from "../components/feedback.js";
import { card, meter, pager, searchForm } from "../components/layout.js";
import { table } from "../components/table.js";
import { parseKey } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { counted, duration, number, UNKNOWN } from "../core/format.js";
import { load } from "../core/resource.js";
import { href } from "../core/route.js";
import { locksCard } from "./locks.js";

const INTERVAL_MS = 10_000;
const PERMISSION = "It needs read permission for a key of the lease, or for all keys of the lock.";

/** @type {Page} */
export function leasesPage({ params, signal }) {
  const address = Object.fromEntries(params);
  const { id, skip, lock = "", locks_skip } = address;
  const polling = new AbortController();
  /** @param {Resource<Responses["leases"]>} result */
  const onResult = ({ data }) => data?.expensive && polling.abort();
  const options = { signal: AbortSignal.any([signal, polling.signal]), intervalMs: INTERVAL_MS, onResult };
  const request = { id, skip: Number(skip ?? 0), lock: parseKey(lock), locks_skip: Number(locks_skip ?? 0) };
  const listed = load("leases", request, options);
  /** @param {string} name */
  const search = (name) => location.assign(href("leases", { ...address, lock: name, locks_skip: null }));

  return () => [
    h("div.toolbar", {}, searchForm("Name of a lock", "Name of a lock, such as /locks/deploy", lock, search)),
    id && notice("info", "This page shows one lease. ", h("a", { href: href("leases") }, "Show all leases")),
    polling.signal.aborted && notice("info", "There are too many leases or keys for live updates. Reload the page."),
    loaded(listed, (page) => [locksCard(page.locks, address), leasesCard(page, address)], PERMISSION),
  ];
}

/** @type {(page: Responses["leases"], address: Record<string, string>) => View} */
function leasesCard(page, address) {
  const { leases, count, next } = page;
  return card(
    "Leases",
    !address.id && (count === null ? "Those with keys that your user may read" : counted(count, "lease")),
    leases.length > 0 ? leasesTable(leases) : noLeases(page, address),
    pager({
      First: address.skip && href("leases", { ...address, skip: null }),
      Next: next !== null && href("leases", { ...address, skip: String(next) }),
    }),
  );
}

/** @type {(page: Responses["leases"], address: Record<string, string>) => View} */
function noLeases({ count, next }, { id, skip }) {
  if (id) return empty("This lease does not exist", "It has expired or was revoked.");
  if (next !== null) return empty("No leases found so far", "Choose Next to search further.");
  if (skip) return empty("No further leases", "Choose First to return to the start.");
  if (count === null) return empty("No leases", "No key that your user may read has a lease.");
  return empty("No leases", "Create one with `sinew lease grant 60`.");
}

/** @param {Lease[]} leases */
function leasesTable(leases) {
  return table(leases, (lease) => lease.id, [
    ["Lease", (lease) => leaseLink(lease.id)],
    ["Keys", attachedKeys, "wide"],
    [
      "Expires in",
      ({ remaining_s: left, granted_s }) => (left > 0 ? meter(left, granted_s, duration(1000 * left)) : "under 1 s"),
      "wide",
    ],
    ["TTL", (lease) => duration(1000 * lease.granted_s), "number"],
  ]);
}

/** @param {Lease} lease */
function attachedKeys({ keys, key_count }) {
  if (key_count === 0) return UNKNOWN;
  return [
    keys.map((key) => h("div", {}, keyLink(key))),
    key_count > keys.length && h("small", {}, `and ${number(key_count - keys.length)} more`),
  ];
}
