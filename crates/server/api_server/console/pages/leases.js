// Leases with their keys, and the locks and elections for which they contend.

import { keyLink, leaseLink, prefixLink, valuePreview } from "../components/data.js";
import { empty, loaded, notice } from "../components/feedback.js";
import { card, meter, pager } from "../components/layout.js";
import { table } from "../components/table.js";
import { h } from "../core/dom.js";
import { counted, duration, number, UNKNOWN } from "../core/format.js";
import { load } from "../core/resource.js";
import { href } from "../core/route.js";

const INTERVAL_MS = 10_000;
/** The member reads all leases, and all keys of those shown. Beyond this many, the page is not refreshed. */
const POLLED_ROWS_MAX = 10_000;
const HOLDER_KEYS_MAX = 2;
const PERMISSION = "It needs read permission for every key of these leases. The page of a key links to its own lease.";

/** @type {Page} */
export function leasesPage({ params, signal }) {
  const { id, from } = Object.fromEntries(params);
  const polling = new AbortController();
  /** @param {Resource<Responses["leases"]>} result */
  const onResult = ({ data }) => {
    const rows = data?.leases.reduce((sum, lease) => sum + lease.key_count, data.count) ?? 0;
    if (rows > POLLED_ROWS_MAX) polling.abort();
  };
  const options = { signal: AbortSignal.any([signal, polling.signal]), intervalMs: INTERVAL_MS, onResult };
  const listed = load("leases", { id, from }, options);
  const none = id
    ? empty("This lease does not exist", "It has expired or was revoked.")
    : empty("No leases", "Create one with `sinew lease grant 60`.");

  /** @param {Responses["leases"]} page */
  const cards = ({ leases, locks, count, next }) => [
    card("Locks and elections", "Of the leases below", locksTable(locks, leases)),
    card(
      "Leases",
      !id && counted(count, "lease"),
      leases.length > 0 ? leasesTable(leases) : none,
      pager({ First: from && href("leases"), Next: next && href("leases", { from: next }) }),
    ),
  ];

  return () => [
    id && notice("info", "This page shows one lease. ", h("a", { href: href("leases") }, "Show all leases")),
    polling.signal.aborted && notice("info", "There are too many leases or keys for live updates. Reload the page."),
    loaded(listed, cards, PERMISSION),
  ];
}

/** @type {(locks: LockQueue[], leases: Lease[]) => View} */
function locksTable(locks, leases) {
  if (locks.length === 0)
    return empty("No locks are held", "Locks such as `sinew lock NAME` appear here, with their holder and waiters.");
  return table(locks, (lock) => lock.name, [
    ["Name", (lock) => prefixLink(lock.name)],
    ["Held by lease", (lock) => holder(lock, leases), "wide"],
    ["Waiting, in order", waiters, "wide"],
    ["Fencing token", (lock) => lock.queue[0]?.create_revision, "number"],
  ]);
}

/**
 * The store does not know who uses a lease, but the holder's value and its lease's other keys often name it.
 * @type {(lock: LockQueue, leases: Lease[]) => View}
 */
function holder({ queue: [first], holder }, leases) {
  const others = leases.find(({ id }) => id === first.lease)?.keys.filter((key) => key !== first.key) ?? [];
  return [
    leaseLink(first.lease),
    holder.value_bytes > 0 && h("small", {}, "with the value ", valuePreview(holder)),
    others.slice(0, HOLDER_KEYS_MAX).map((key) => h("small", {}, "also holds ", keyLink(key))),
  ];
}

/** @param {LockQueue} lock */
function waiters({ queue, more }) {
  const items = queue.slice(1).map(({ key, lease }) => h("li", { key }, lease ? leaseLink(lease) : keyLink(key)));
  return items.length === 0 ? UNKNOWN : [h("ol", {}, items), more && h("small", {}, "and more")];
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
