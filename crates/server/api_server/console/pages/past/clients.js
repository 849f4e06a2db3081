// The busiest clients of the last hour.

import { clientName } from "../../components/data.js";
import { loaded, missingNotice } from "../../components/feedback.js";
import { visible } from "../../core/bytes.js";
import { h } from "../../core/dom.js";
import { bytes, number } from "../../core/format.js";
import { loadHistory } from "../../core/history.js";
import { busiestView, HISTORY_INTERVAL_MS } from "./busiest.js";

const METHODS_MAX = 3;

/** @type {Page} */
export function pastClients({ signal }) {
  const listed = loadHistory("minutes", { signal, intervalMs: HISTORY_INTERVAL_MS });
  const view = busiestView({
    title: "Busiest clients of the last hour",
    columns: clientColumns(),
    lastColumn: ["Methods", methods, "wide"],
    nameOf: clientName,
    requests: ["Calls", (load) => load.calls_per_second],
    traffic: ["Traffic", (load) => load.received_bytes_per_second + load.sent_bytes_per_second],
  });
  return () =>
    loaded(listed, ({ minutes, missing }) => {
      const loads = minutes.map(({ unix_ms, clients }) => ({ unix_ms, loads: clients }));
      return [missingNotice(missing), view(loads, missing)];
    });
}

/** @returns {import("../../components/table.js").Column<ClientLoad>[]} */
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
