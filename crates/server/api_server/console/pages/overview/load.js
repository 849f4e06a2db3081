// The overview's charts: the hour that the members have recorded, continued with the live samples, and the events.

import { lineChart } from "../../components/chart.js";
import { loaded, missingNotice } from "../../components/feedback.js";
import { card } from "../../components/layout.js";
import { cluster, HISTORY_MS } from "../../core/cluster.js";
import { h } from "../../core/dom.js";
import { bytes, cores, duration, number } from "../../core/format.js";
import { loadHistory, missingUntilMs } from "../../core/history.js";
import { load } from "../../core/resource.js";
import { href } from "../../core/route.js";
import { EVENTS_INTERVAL_MS, eventsTable } from "../events.js";

const HISTORY_INTERVAL_MS = 60_000;
const EVENTS_MAX = 5;
const SPANS = { 60: "Last hour", 15: "Last 15 minutes", 5: "Last 5 minutes" };

/** @type {import("../../components/chart.js").Chart<Sample>[]} */
const CHARTS = [
  {
    title: "Requests",
    unit: "per second",
    format: number,
    series: {
      Reads: ({ load }) => load?.reads_per_second,
      Writes: ({ load }) => load?.writes_per_second,
      Errors: ({ load }) => load?.errors_per_second,
    },
  },
  {
    title: "Latency",
    unit: "at the server",
    format: duration,
    series: {
      "Read p99": ({ load }) => load?.read_p99_ms,
      "Write p99": ({ load }) => load?.write_p99_ms,
      "Read p50": ({ load }) => load?.read_p50_ms,
      "Write p50": ({ load }) => load?.write_p50_ms,
    },
  },
  {
    title: "Space",
    unit: "in use",
    format: bytes,
    isBinary: true,
    series: { "Reachable members": (sample) => sample.bytes, "Largest member": (sample) => sample.bytes_max },
  },
  {
    title: "Disk",
    unit: "free",
    format: bytes,
    isBinary: true,
    series: { "Member with the least": (sample) => sample.disk_free_bytes_min },
  },
  {
    title: "Memory",
    unit: "resident",
    format: bytes,
    isBinary: true,
    series: { "Member with the most": (sample) => sample.memory_bytes_max },
  },
  { title: "CPU", unit: "of one core", format: cores, series: { "Busiest member": (sample) => sample.cpu_cores_max } },
];

/** @type {Page} */
export function loadCharts({ params, session, signal }) {
  const history = loadHistory("charts", { signal, intervalMs: HISTORY_INTERVAL_MS });
  const events = load("events", {}, { signal, intervalMs: EVENTS_INTERVAL_MS });
  const minutes = Object.keys(SPANS).find((span) => span === params.get("minutes")) ?? String(HISTORY_MS / 60_000);
  /** @param {{ target: HTMLSelectElement }} event */
  const onchange = (event) => location.assign(href("overview", { minutes: event.target.value }));
  const options = Object.entries(SPANS).map(([value, label]) => h("option", { value }, label));

  return () => {
    const { nodes = [], unix_ms: nowMs = 0 } = cluster.data ?? {};
    const recorded = (history.data?.samples ?? []).filter(({ unix_ms }) => unix_ms < nowMs);
    const live = cluster.samples.filter(({ unix_ms }) => unix_ms > (recorded.at(-1)?.unix_ms ?? 0));
    const samples = [...recorded, ...live].filter(({ unix_ms }) => unix_ms >= nowMs - 60_000 * Number(minutes));
    /** @param {Sample} sample */
    const remark = ({ members }) => (members < nodes.length ? `, ${members} of ${nodes.length} members` : "");
    const incomplete = incompletePeriods(samples, history.data?.missing ?? [], nodes.length);
    return [
      h(
        "div.toolbar",
        {},
        h("select", { value: minutes, onchange, "aria-label": "Period of the charts" }, options),
        h("span.muted", {}, "Marks show events, and vertical lines warnings."),
        session.root && h("a", { href: href("clients") }, "See who caused the load"),
      ),
      history.error ? loaded(history, () => null) : missingNotice(history.data?.missing ?? []),
      h(
        "div.charts",
        {},
        CHARTS.map((chart) => lineChart({ ...chart, remark, incomplete }, samples, events.data?.events)),
      ),
      card(
        "Latest events",
        h("a", { href: href("events") }, "See all events"),
        loaded(events, (page) => eventsTable(page, EVENTS_MAX)),
      ),
    ];
  };
}

/**
 * A sample covers the time since the previous one.
 * @type {(samples: Sample[], missing: Missing[], members: number) => [number, number][]}
 */
function incompletePeriods(samples, missing, members) {
  /** @type {[number, number][]} */
  const periods = [[0, missingUntilMs(missing)]];
  for (const [index, sample] of samples.entries()) {
    if (index > 0 && sample.members < members) periods.push([samples[index - 1].unix_ms, sample.unix_ms]);
  }
  return periods;
}
