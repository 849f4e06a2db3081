// A line chart over time. The lines are an SVG that stretches to fit, and the labels are HTML, so nothing is measured.

import { card } from "../../components/layout.js";
import { HISTORY_MS } from "../../core/cluster.js";
import { h, redraw } from "../../core/dom.js";
import { clock } from "../../core/format.js";

/** The time axis is the shortest of these that holds all samples. */
const SPANS_MS = [60_000, 120_000, 300_000, HISTORY_MS];
/** Samples that are further apart are not connected. */
const GAP_MS = 20_000;
/** The grid lines, as fractions of the axis. */
const TICKS = [1, 0.75, 0.5, 0.25, 0];

/** @import { Sample } from "../../core/cluster.js" */
/** @import { Quantity } from "../../core/format.js" */
/** @typedef {(sample: Sample) => Quantity} Measure */
/**
 * @typedef {object} Chart
 * @property {string} title
 * @property {string} unit
 * @property {(value: Quantity) => string} format
 * @property {Record<string, Measure>} series
 * @property {boolean} [isBinary] Whether round values are powers of two.
 */

/** @type {(chart: Chart) => (samples: Sample[]) => View} */
export function lineChart({ title, unit, format, series, isBinary }) {
  const measures = Object.values(series);
  /** @type {number | null} The pointer's position, in percent of the width. */
  let pointer = null;

  /** @param {PointerEvent & { currentTarget: Element }} event */
  function track(event) {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    pointer = event.type === "pointerleave" ? null : (100 * (event.clientX - left)) / width;
    redraw();
  }

  return (samples) => {
    const endMs = samples[samples.length - 1].unixMs;
    const spanMs = SPANS_MS.find((span) => endMs - samples[0].unixMs <= span) ?? HISTORY_MS;
    /** @param {Sample} sample */
    const x = (sample) => 100 - (100 * (endMs - sample.unixMs)) / spanMs;
    const values = measures.flatMap((measure) => samples.flatMap((sample) => measure(sample) ?? []));
    const peak = Math.max(0, ...values);
    const top = axisEnd(peak, isBinary);
    const chosen = samples.findLast((sample) => x(sample) <= (pointer ?? 100)) ?? samples[0];
    const plot = h(
      "svg",
      { viewBox: "0 0 100 100", preserveAspectRatio: "none", onpointermove: track, onpointerleave: track },
      h("path.grid", { d: TICKS.map((tick) => `M0 ${100 * tick}h100`).join("") }),
      measures.map((measure, index) => h(`path.series-${index}`, { d: line(samples, measure, x, top) })),
      pointer !== null && h("path.cursor", { d: `M${x(chosen)} 0v100` }),
    );
    return card(
      title,
      pointer === null ? unit : `at ${clock(chosen.unixMs)}`,
      h(
        "div.chart",
        { role: "img", "aria-label": `${title} since ${clock(samples[0].unixMs)}, with a peak of ${format(peak)}` },
        h(
          "div.y-axis",
          {},
          TICKS.map((tick) => h("span", {}, format(top * tick))),
        ),
        plot,
        values.length === 0 && h("p", {}, "No requests measured yet"),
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
    );
  };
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

/** @type {(samples: Sample[], measure: Measure, x: (sample: Sample) => number, top: number) => string} */
function line(samples, measure, x, top) {
  const segments = samples.map((sample, index) => {
    const value = measure(sample);
    if (typeof value !== "number") return "";
    const point = `${x(sample).toFixed(2)} ${(100 - (100 * value) / top).toFixed(2)}`;
    const previous = samples[index - 1];
    const isConnected = previous && typeof measure(previous) === "number" && sample.unixMs - previous.unixMs <= GAP_MS;
    // The short stroke makes a single sample visible.
    return isConnected ? `L${point}` : `M${point}h.1`;
  });
  return segments.join("");
}
