// The rate limits and quotas with their usage, as in `sinew limit list`.

import { prefixLink } from "../components/data.js";
import { empty, loaded } from "../components/feedback.js";
import { card, meter } from "../components/layout.js";
import { badge } from "../components/status.js";
import { table } from "../components/table.js";
import { visible } from "../core/bytes.js";
import { h } from "../core/dom.js";
import { bytes, counted, duration, number } from "../core/format.js";
import { load } from "../core/resource.js";

const INTERVAL_MS = 3000;

/** @type {Page} */
export function limitsPage({ signal }) {
  const limits = load("limits", {}, { signal, intervalMs: INTERVAL_MS });
  return () => loaded(limits, render, "This page needs the role `root`.");
}

/** @param {Limits} response */
function render({ limits, silent_members }) {
  if (limits.length === 0) return card("Limits", "", empty("No limits", "Add one with `sinew limit set`."));
  const uncounted = silent_members > 0 ? `. Not counted: ${counted(silent_members, "silent member")}` : "";
  return card(
    "Limits",
    `A quota covers the cluster; a rate applies to each member, and the busiest is shown${uncounted}`,
    table(limits, (row) => row.name, [
      ["Name", (row) => h("span.data.name", {}, row.name)],
      ["Applies to", subject, "wide"],
      ["Usage", (row) => row.bounds.map((bound) => usage(bound, row.incomplete)), "wide"],
      ["Delayed", (row) => number(row.delayed), "number"],
      ["Refused", (row) => number(row.refused), "number"],
      ["State", state],
    ]),
    h("footer", {}, "Delayed and refused requests are counted since each member's last start."),
  );
}

/** @param {Limit} limit */
function subject({ prefix, user, address }) {
  if (prefix) return prefixLink(prefix);
  return h("span.data", {}, user ? `user ${visible(user)}` : address);
}

/** @type {(bound: Limit["bounds"][number], isIncomplete: boolean) => View} */
function usage({ resource, used, max }, isIncomplete) {
  const format = resource.includes("bytes") ? bytes : number;
  const atLeast = isIncomplete && !resource.endsWith("per-second") ? "at least " : "";
  const amount = h("span", {}, `${atLeast}${format(used)} of ${format(max)}`);
  return h("div.bound", { key: resource }, meter(used, max, [h("small", {}, resource), " ", amount]));
}

/** @param {Limit} limit */
function state({ observe, exceeded, remaining_ms }) {
  return [
    h("div", {}, observe ? "Observed" : "Enforced"),
    exceeded && badge(observe ? "warning" : "critical", "Exceeded"),
    remaining_ms > 0 && h("small", {}, `${duration(remaining_ms)} left`),
  ];
}
