// The last slow requests of all members.

import { clientName } from "../components/data.js";
import { empty, loaded, missingNotice } from "../components/feedback.js";
import { card } from "../components/layout.js";
import { table } from "../components/table.js";
import { memberName } from "../core/cluster.js";
import { h } from "../core/dom.js";
import { bytes, duration, moment, number } from "../core/format.js";
import { loadHistory } from "../core/history.js";

const INTERVAL_MS = 10_000;
const STAGES = ["receiving", "in a queue", "for consensus", "applying", "reading", "sending"];

/** @type {Page} */
export function slowPage({ signal }) {
  const listed = loadHistory("slow", { signal, intervalMs: INTERVAL_MS });
  return () => loaded(listed, render, "This page needs the role `root`.");
}

/** @param {Responses["slow"]} response */
function render({ calls, threshold_ms, missing }) {
  const omitted = calls.reduce((sum, call) => sum + call.omitted, 0);
  const remark = omitted > 0 ? `; ${number(omitted)} more were omitted` : "";
  const rows = calls.map((call, index) => ({ ...call, index }));
  const listed = table(rows, (row) => String(row.index), [
    ["Time", (row) => [h("span.time", {}, moment(row.unix_ms)), h("small", {}, `on ${memberName(row.member)}`)]],
    ["Request", (row) => [h("div", {}, row.method), h("span.data", {}, row.keys)], "wide"],
    ["Client", (row) => h("span.data", {}, clientName(row)), "wide"],
    ["Result", (row) => [row.code, h("small", {}, bytes(row.response_bytes))]],
    ["Duration", (row) => [duration(row.took_ms), longestStage(row.stages_ms)], "number"],
  ]);
  return [
    missingNotice(missing),
    card(
      "Recent slow requests",
      `Slower than ${duration(threshold_ms)}, newest first${remark}`,
      calls.length > 0 ? listed : empty("No slow requests", "Each member keeps its last ones until it restarts."),
    ),
  ];
}

/** @param {number[]} stagesMs */
function longestStage(stagesMs) {
  const longest = Math.max(...stagesMs);
  return longest > 0 && h("small", {}, `${duration(longest)} ${STAGES[stagesMs.indexOf(longest)]}`);
}
