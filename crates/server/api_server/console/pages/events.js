// What has happened in the cluster, as in `sinew events`.

import { empty, loaded, prose } from "../components/feedback.js";
import { card, pager } from "../components/layout.js";
import { badge } from "../components/status.js";
import { table } from "../components/table.js";
import { h } from "../core/dom.js";
import { capitalized, counted, moment } from "../core/format.js";
import { load } from "../core/resource.js";
import { href } from "../core/route.js";

export const EVENTS_INTERVAL_MS = 10_000;

/** @type {Page} */
export function eventsPage({ params, signal }) {
  const { warnings, skip } = Object.fromEntries(params);
  const request = { warnings: Boolean(warnings), skip: Number(skip ?? 0) };
  const listed = load("events", request, { signal, intervalMs: EVENTS_INTERVAL_MS });
  const filter = warnings
    ? h("a", { href: href("events") }, "Show all events")
    : h("a", { href: href("events", { warnings: "only" }) }, "Show only warnings");
  return () =>
    loaded(listed, (page) =>
      card(
        warnings ? "Warnings" : "All events",
        [`${counted(page.count, "event")}, newest first`, filter],
        eventsTable(page),
        pager({
          Newest: skip && href("events", { warnings }),
          Older: page.next !== null && href("events", { warnings, skip: String(page.next) }),
        }),
      ),
    );
}

/** @type {(page: Responses["events"], rowsMax?: number) => View} */
export function eventsTable({ events, incomplete }, rowsMax) {
  return [
    rows(events.slice(0, rowsMax)),
    incomplete !== "" && h("footer", {}, h("p", {}, prose(`${capitalized(incomplete)}.`))),
  ];
}

/** @param {ClusterEvent[]} events */
function rows(events) {
  if (events.length === 0) return empty("No events", "Elections, changes of nodes, moves and alarms appear here.");
  return table(events, (event) => event.sequence, [
    ["Time", (event) => h("span.time", {}, moment(event.unix_ms))],
    ["Kind", (event) => badge(event.warning ? "warning" : "neutral", capitalized(event.kind))],
    ["Event", (event) => h("p.text", {}, prose(event.text)), "wide"],
    ["Reason", (event) => h("p.text", {}, prose(event.reason)), "wide"],
  ]);
}
