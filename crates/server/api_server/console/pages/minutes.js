// The busiest clients of each minute of the last hour: who caused a load, and when.

import { lineChart } from "../components/chart.js";
import { clientName } from "../components/data.js";
import { empty, loaded, missingNotice } from "../components/feedback.js";
import { card } from "../components/layout.js";
import { table } from "../components/table.js";
import { visible } from "../core/bytes.js";
import { h, redraw } from "../core/dom.js";
import { bytes, minute, number } from "../core/format.js";
import { load } from "../core/resource.js";

const INTERVAL_MS = 30_000;
const MINUTE_MS = 60_000;
const SERIES_MAX = 4;
const METHODS_MAX = 3;
const ROWS_MAX = 12;
/** A client's busy period is the minutes around its peak in which it has at least this part of the peak. */
const BUSY_SHARE_MIN = 0.1;

/** @typedef {(load: ClientLoad) => number} Measure */

/** @type {Measure} */
const calls = (load) => load.calls_per_second;
/** @type {Measure} */
const traffic = (load) => load.received_bytes_per_second + load.sent_bytes_per_second;

/** @type {Page} */
export function pastClients({ signal }) {
  const listed = load("minutes", {}, { signal, intervalMs: INTERVAL_MS });
  let chosen = "";
  /** @param {{ target: HTMLSelectElement }} event */
  function onchange(event) {
    chosen = event.target.value;
    redraw();
  }

  /** @param {Minute[]} minutes */
  function history(minutes) {
    const selected = minutes.filter(({ unix_ms }) => String(unix_ms) === chosen);
    const options = minutes.toReversed().map(({ unix_ms: key }) => h("option", { key, value: key }, minute(key)));
    const rows = peaks(selected.length > 0 ? selected : minutes, share(minutes)).slice(0, ROWS_MAX);
    return card(
      "Busiest clients of the last hour",
      h(
        "select",
        { value: chosen, onchange, "aria-label": "Minute" },
        h("option", { value: "" }, "Busiest minute, averaged"),
        options,
      ),
      rows.length === 0
        ? empty("No requests recorded", "The members sample their clients every ten seconds.")
        : table(rows, clientName, [
            ...clientColumns(),
            ["Minute", (row) => minute(row.unix_ms), "number"],
            selected.length === 0 && ["Busy", (row) => `${minute(row.fromMs)} to ${minute(row.untilMs)}`, "number"],
            ["Methods", methods, "wide"],
          ]),
    );
  }

  return () =>
    loaded(listed, ({ minutes, missing }) => [
      missingNotice(missing),
      minutes.length > 0 &&
        h(
          "div.charts",
          {},
          chart({ title: "Calls", format: number }, minutes, calls),
          chart({ title: "Traffic", format: bytes, isBinary: true }, minutes, traffic),
        ),
      history(minutes),
    ]);
}

/** @returns {import("../components/table.js").Column<ClientLoad>[]} */
export function clientColumns() {
  return [
    ["User", (row) => h("span.data.name", {}, visible(row.user) || "–")],
    ["Address", (row) => h("span.data.name", {}, row.address)],
    ["Calls/s", (row) => number(row.calls_per_second), "number"],
    ["Received/s", (row) => bytes(row.received_bytes_per_second), "number"],
    ["Sent/s", (row) => bytes(row.sent_bytes_per_second), "number"],
  ];
}

/** @param {ClientLoad} load */
export function methods(load) {
  return load.methods.slice(0, METHODS_MAX).join(", ");
}

/**
 * @param {{ title: string, format: typeof number, isBinary?: boolean }} style
 * @param {Minute[]} minutes
 * @param {Measure} measure
 */
function chart(style, minutes, measure) {
  const names = peaks(minutes, measure).slice(0, SERIES_MAX).map(clientName);
  const series = names.map((name) => [name, (/** @type {Minute} */ at) => amount(at, name, measure)]);
  return lineChart({ ...style, unit: "per second", gapMs: MINUTE_MS, series: Object.fromEntries(series) }, minutes);
}

/**
 * Ranks by calls and bytes alike, each relative to its highest value, because few large reads are a load too.
 * @type {(minutes: Minute[]) => Measure}
 */
function share(minutes) {
  const loads = minutes.flatMap(({ clients }) => clients);
  const [callsMax, trafficMax] = [calls, traffic].map((measure) => Math.max(1, ...loads.map(measure)));
  return (load) => calls(load) / callsMax + traffic(load) / trafficMax;
}

/** @type {(at: Minute | undefined, name: string, measure: Measure) => number} */
function amount(at, name, measure) {
  const load = at?.clients.find((client) => clientName(client) === name);
  return load ? measure(load) : 0;
}

/**
 * Each client in its busiest minute, the busiest first.
 * @param {Minute[]} minutes
 * @param {Measure} measure
 */
function peaks(minutes, measure) {
  const loads = minutes.flatMap(({ unix_ms, clients }, index) => clients.map((load) => ({ ...load, unix_ms, index })));
  loads.sort((a, b) => measure(b) - measure(a));
  return [...Map.groupBy(loads, clientName)].map(([name, [peak]]) => {
    /** @param {number} index */
    const isBusy = (index) => amount(minutes[index], name, measure) > BUSY_SHARE_MIN * measure(peak);
    let [first, last] = [peak.index, peak.index];
    while (isBusy(first - 1)) first--;
    while (isBusy(last + 1)) last++;
    return { ...peak, fromMs: minutes[first].unix_ms, untilMs: minutes[last].unix_ms + MINUTE_MS };
  });
}
