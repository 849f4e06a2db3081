// The busiest clients or prefixes of each minute of the last hour: what caused a load, and when.

import { lineChart } from "../../components/chart.js";
import { empty } from "../../components/feedback.js";
import { card } from "../../components/layout.js";
import { table } from "../../components/table.js";
import { h, redraw } from "../../core/dom.js";
import { bytes, minute, number } from "../../core/format.js";
import { missingUntilMs } from "../../core/history.js";

export const HISTORY_INTERVAL_MS = 30_000;

const MINUTE_MS = 60_000;
const SERIES_MAX = 4;
const ROWS_MAX = 12;
/** A busy period is the minutes around a peak that have at least this part of the peak. */
const BUSY_SHARE_MIN = 0.1;

/** @import { Column } from "../../components/table.js" */
/**
 * @template L The load of one client or prefix.
 * @typedef {object} Ranking
 * @property {string} title
 * @property {(load: L) => string} nameOf
 * @property {[title: string, measure: (load: L) => number]} requests
 * @property {[title: string, measure: (load: L) => number]} traffic In bytes.
 * @property {Column<L>[]} columns
 * @property {Column<L>} [lastColumn]
 */
/**
 * @template L
 * @typedef {{ unix_ms: number, loads: L[] }} Loads
 */

/**
 * Returns the view of two charts and a table, in which the user can choose a minute.
 * @template {object} L
 * @param {Ranking<L>} ranking
 * @returns {(minutes: Loads<L>[], missing: Missing[]) => View}
 */
export function busiestView(ranking) {
  let chosen = "";
  /** @param {{ target: HTMLSelectElement }} event */
  function onchange(event) {
    chosen = event.target.value;
    redraw();
  }

  /** @param {Loads<L>[]} minutes */
  function history(minutes) {
    const selected = minutes.filter(({ unix_ms }) => String(unix_ms) === chosen);
    const options = minutes.toReversed().map(({ unix_ms: key }) => h("option", { key, value: key }, minute(key)));
    const rows = peaks(ranking, selected.length > 0 ? selected : minutes, share(ranking, minutes)).slice(0, ROWS_MAX);
    return card(
      ranking.title,
      h(
        "select",
        { value: chosen, onchange, "aria-label": "Minute" },
        h("option", { value: "" }, "Busiest minute, averaged"),
        options,
      ),
      rows.length === 0
        ? empty("No requests recorded", "The members take a sample every ten seconds.")
        : table(rows, ranking.nameOf, [
            ...ranking.columns,
            ["Minute", (row) => minute(row.unix_ms), "number"],
            selected.length === 0 && ["Busy", (row) => `${minute(row.fromMs)} to ${minute(row.untilMs)}`, "number"],
            ranking.lastColumn ?? false,
          ]),
    );
  }

  return (minutes, missing) => [minutes.length > 0 && charts(ranking, minutes, missing), history(minutes)];
}

/** @type {<L extends object>(ranking: Ranking<L>, minutes: Loads<L>[], missing: Missing[]) => View} */
function charts(ranking, minutes, missing) {
  const charts = [ranking.requests, ranking.traffic].map(([title, measure]) => {
    const names = peaks(ranking, minutes, measure).slice(0, SERIES_MAX).map(ranking.nameOf);
    const series = names.map((name) => [
      name,
      (/** @type {(typeof minutes)[0]} */ at) => amount(ranking, at, name, measure),
    ]);
    const isBinary = measure === ranking.traffic[1];
    const style = { title, unit: "per second", format: isBinary ? bytes : number, isBinary, gapMs: MINUTE_MS };
    return lineChart(
      { ...style, series: Object.fromEntries(series), incomplete: [[0, missingUntilMs(missing)]] },
      minutes,
    );
  });
  return h("div.charts", {}, charts);
}

/**
 * Ranks by requests and bytes alike, each relative to its highest value, because few large requests are a load too.
 * @type {<L>(ranking: Ranking<L>, minutes: Loads<L>[]) => (load: L) => number}
 */
function share({ requests: [, requests], traffic: [, traffic] }, minutes) {
  const loads = minutes.flatMap(({ loads }) => loads);
  const [requestsMax, trafficMax] = [requests, traffic].map((measure) => Math.max(1, ...loads.map(measure)));
  return (load) => requests(load) / requestsMax + traffic(load) / trafficMax;
}

/** @type {<L>(ranking: Ranking<L>, at: Loads<L> | undefined, name: string, measure: (load: L) => number) => number} */
function amount({ nameOf }, at, name, measure) {
  const load = at?.loads.find((load) => nameOf(load) === name);
  return load ? measure(load) : 0;
}

/**
 * Each client or prefix in its busiest minute, the busiest first.
 * @template {object} L
 * @param {Ranking<L>} ranking
 * @param {Loads<L>[]} minutes
 * @param {(load: L) => number} measure
 */
function peaks(ranking, minutes, measure) {
  const loads = minutes.flatMap(({ unix_ms, loads }, index) => loads.map((load) => ({ ...load, unix_ms, index })));
  loads.sort((a, b) => measure(b) - measure(a));
  return [...Map.groupBy(loads, ranking.nameOf)].map(([name, [peak]]) => {
    /** @param {number} index */
    const isBusy = (index) => amount(ranking, minutes[index], name, measure) > BUSY_SHARE_MIN * measure(peak);
    let [first, last] = [peak.index, peak.index];
    while (isBusy(first - 1)) first--;
    while (isBusy(last + 1)) last++;
    return { ...peak, fromMs: minutes[first].unix_ms, untilMs: minutes[last].unix_ms + MINUTE_MS };
  });
}
