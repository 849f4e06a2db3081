// The locks and elections on the page of leases, with their holders and waiters.

import { keyLink, leaseLink, prefixLink, valuePreview } from "../components/data.js";
import { empty } from "../components/feedback.js";
import { card, pager } from "../components/layout.js";
import { table } from "../components/table.js";
import { h } from "../core/dom.js";
import { counted, UNKNOWN } from "../core/format.js";
import { href } from "../core/route.js";

/** @type {(locks: Responses["leases"]["locks"], address: Record<string, string>) => View} */
export function locksCard({ held, next, omitted }, address) {
  const listed = table(held, (lock) => lock.name, [
    ["Name", (lock) => prefixLink(lock.name)],
    ["Held by lease", holder, "wide"],
    ["Waiting, in order", waiters, "wide"],
    ["Fencing token", (lock) => lock.queue[0].create_revision, "number"],
  ]);
  return card(
    "Locks and elections",
    address.lock && h("a", { href: href("leases", { ...address, lock: null }) }, "Show all locks"),
    held.length > 0 ? listed : noLocks(next, address),
    omitted > 0 && h("footer", {}, `Not shown: ${counted(omitted, "lock")}. Search for a lock by its name.`),
    pager({
      First: address.locks_skip && href("leases", { ...address, locks_skip: null }),
      Next: next !== null && href("leases", { ...address, locks_skip: String(next) }),
    }),
  );
}

/** @type {(next: number | null, address: Record<string, string>) => View} */
function noLocks(next, { lock, locks_skip }) {
  if (lock) return empty("This lock is not held", "Give its whole name, with any leading slash.");
  if (next !== null) return empty("No locks found so far", "Choose Next to search further, or search by name.");
  if (locks_skip) return empty("No further locks", "Choose First to return to the start.");
  return empty("No locks are held", "Locks such as `sinew lock NAME` appear here, if your user may read their keys.");
}

/** @param {LockQueue} lock */
function holder({ queue: [first], holder }) {
  return [
    leaseLink(first.lease),
    holder.value_bytes > 0 && h("small", {}, "with the value ", valuePreview(holder)),
    holder.keys.map((key) => h("small", {}, "also holds ", keyLink(key))),
  ];
}

/** @param {LockQueue} lock */
function waiters({ queue, more }) {
  const items = queue.slice(1).map(({ key, lease }) => h("li", { key }, lease ? leaseLink(lease) : keyLink(key)));
  return items.length === 0 ? UNKNOWN : [h("ol", {}, items), more && h("small", {}, "and more")];
}
