// A line chart over time. The lines are an SVG that stretches to fit, and the labels are HTML, so nothing is measured.

import { visible } from "../core/bytes.js";
import { HISTORY_MS } from "../core/cluster.js";
import { h, redraw } from "../core/dom.js";
import { clock } from "../core/format.js";
import { card } from "./layout.js";

/** The time axis is the shortest of these that holds all samples. */
const SPANS_MS = [1, 2, 5, 10, 15, 20, 30].map((minutes) => minutes * 60_000);
/** Samples that are further apart are not connected. */
const GAP_MS = 15_000;
/** The grid lines, as fractions of the axis. */
const TICKS = [1, 0.75, 0.5, 0.25, 0];
/** The pointer selects the events within this many percent of the width. */
const EVENT_DISTANCE_MAX = 1.5;

/** @import { Quantity } from "../core/format.js" */
/**
 * @template S
 * @typedef {object} Chart
 * @property {string} title
 * @property {string} unit
 * @property {(value: Quantity) => string} format
 * @property {Record<string, (sample: S) => Quantity>} series
 * @property {boolean} [isBinary] Whether round values are powers of two.
 * @property {number} [gapMs]
 * @property {[fromMs: number, untilMs: number][]} [incomplete] The periods that lack a member's statistics.
 * @property {(sample: S) => string} [remark] Follows the time of the sample under the pointer.
 */

/** @type {number | null} The pointer's position, in percent of the width. All charts of a page follow it. */
let pointer = null;
window.addEventListener("hashchange", () => (pointer = null));

/** @param {PointerEvent & { currentTarget: Element }} event */
function track(event) {
  const { left, width } = event.currentTarget.getBoundingClientRect();
  pointer = event.type === "pointerleave" ? null : (100 * (event.clientX - left)) / width;
  redraw();
}

/**
 * @template {{ unix_ms: number }} S
 * @param {Chart<S>} chart
 * @param {S[]} samples At least one, oldest first.
 * @param {ClusterEvent[]} events
 * @returns {View}
 */
export function lineChart(chart, samples, events = []) {
  const { title, unit, format, series, isBinary, gapMs = GAP_MS, incomplete = [], remark } = chart;
  const measures = Object.values(series);
  const endMs = samples[samples.length - 1].unix_ms;
  const spanMs = SPANS_MS.find((span) => endMs - samples[0].unix_ms <= span) ?? HISTORY_MS;
  /** @param {{ unix_ms: number }} sample */
  const x = (sample) => 100 - (100 * (endMs - sample.unix_ms)) / spanMs;
  const values = measures.flatMap((measure) => samples.flatMap((sample) => measure(sample) ?? []));
  const peak = Math.max(0, ...values);
  const top = axisEnd(peak, isBinary);
  const chosen = samples.findLast((sample) => x(sample) <= (pointer ?? 100)) ?? samples[0];
  const marked = events.filter((event) => x(event) >= 0 && x(event) <= 100);
  const near = marked.filter((event) => pointer !== null && Math.abs(x(event) - pointer) <= EVENT_DISTANCE_MAX);

  /** @param {(sample: S) => Quantity} measure */
  function line(measure) {
    const segments = samples.map((sample, index) => {
      const value = measure(sample);
      if (typeof value !== "number") return "";
      const point = `${x(sample).toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}`;
      const before = samples[index - 1];
      const isConnected = before && typeof measure(before) === "number" && sample.unix_ms - before.unix_ms <= gapMs;
      // The short stroke makes a single sample visible.
      return isConnected ? `L${point}` : `M${point}h.1`;
    });
    return segments.join("");
  }

  /** @param {boolean} isWarning Warnings cross the chart, and other events are ticks above it. */
  function markers(isWarning) {
    const strokes = marked
      .filter(({ warning }) => warning === isWarning)
      .map((event) => `M${x(event).toFixed(2)} -7V${isWarning ? 100 : -2}`);
    return h("path.marker", { class: isWarning ? "warning" : "neutral", d: strokes.join("") });
  }

  const shading = incomplete.map((period) => {
    const [from, until] = period.map((unix_ms) => Math.min(100, Math.max(0, x({ unix_ms }))).toFixed(2));
    return from === until ? "" : `M${from} 0H${until}V100H${from}z`;
  });

  const plot = h(
    "svg",
    { viewBox: "0 0 100 100", preserveAspectRatio: "none", onpointermove: track, onpointerleave: track },
    h("title", {}, near.map((event) => `${clock(event.unix_ms)} ${visible(event.text)}`).join("\n")),
    h("path.incomplete", { d: shading.join("") }),
    h("path.grid", { d: TICKS.map((tick) => `M0 ${100 * tick}h100`).join("") }),
    [false, true].map(markers),
    measures.map((measure, index) => h(`path.series-${index}`, { d: line(measure) })),
    pointer !== null && h("path.cursor", { d: `M${x(chosen)} 0v100` }),
  );
  return card(
    title,
    pointer === null ? unit : `at ${clock(chosen.unix_ms)}${remark?.(chosen) ?? ""}`,
    h(
      "div.chart",
      { role: "img", "aria-label": `${title} since ${clock(samples[0].unix_ms)}, with a peak of ${format(peak)}` },
      h(
        "div.y-axis",
        {},
        TICKS.map((tick) => h("span", {}, format(top * tick))),
      ),
      plot,
      values.length === 0 && h("p", {}, "Nothing measured yet"),
      h(
        "div.x-axis",
        {},
        [1, 0.5, 0].map((ago) => h("span", {}, clock(endMs - ago * spanMs))),
      ),
    ),
    h(
      "dl.series",
      {},
      Object.entries(series).map(([name, measure], index) => legend(name, format(measure(chosen)), index)),
    ),
    shading.some(Boolean) && h("footer", {}, "Shaded times lack a member's statistics."),
  );
}

/** @type {(name: string, value: string, index: number) => View} */
function legend(name, value, index) {
  const swatch = h("svg", { width: 18, height: 8, "aria-hidden": true }, h(`path.series-${index}`, { d: "M1 4h16" }));
  return h("div", {}, h("dt", {}, swatch, name), h("dd", {}, value));
}

/**
 * The lowest end of the axis that is not below `peak` and gives every grid line a round value.
 * @type {(peak: number, isBinary?: boolean) => number}
 */
function axisEnd(peak, isBinary) {
  const steps = TICKS.length - 1;
  const step = peak / steps || 1;
  if (isBinary) return steps * 2 ** Math.ceil(Math.log2(step));
  const power = 10 ** Math.floor(Math.log10(step));
  return steps * power * ([1, 2, 3, 5].find((factor) => factor * power >= step) ?? 10);
}
