// Which measures the overview's charts show.

import { bytes, duration, number } from "../../core/format.js";
import { lineChart } from "./chart.js";

export function loadCharts() {
  return [
    lineChart({
      title: "Requests",
      unit: "per second",
      format: number,
      series: {
        Reads: ({ load }) => load?.reads_per_second,
        Writes: ({ load }) => load?.writes_per_second,
        Errors: ({ load }) => load?.errors_per_second,
      },
    }),
    lineChart({
      title: "Latency",
      unit: "at the server",
      format: duration,
      series: {
        "Read p99": ({ load }) => load?.read_p99_ms,
        "Write p99": ({ load }) => load?.write_p99_ms,
        "Read p50": ({ load }) => load?.read_p50_ms,
        "Write p50": ({ load }) => load?.write_p50_ms,
      },
    }),
    lineChart({
      title: "Space",
      unit: "in use",
      format: bytes,
      isBinary: true,
      series: {
        "Reachable members": (sample) => sample.bytes.reduce((sum, used) => sum + used, 0),
        "Largest member": (sample) => Math.max(0, ...sample.bytes),
      },
    }),
  ];
}
