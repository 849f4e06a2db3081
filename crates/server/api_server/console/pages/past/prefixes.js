// The busiest prefixes of the last hour.

import { prefixLink } from "../../components/data.js";
import { loaded, missingNotice, notice } from "../../components/feedback.js";
import { keyText } from "../../core/bytes.js";
import { bytes, number } from "../../core/format.js";
import { loadHistory } from "../../core/history.js";
import { busiestView, HISTORY_INTERVAL_MS } from "./busiest.js";

const LOCAL = "Until all members are upgraded, the last hour has only the requests that this member has received.";

/** @type {import("./busiest.js").Ranking<PrefixLoad>} */
const RANKING = {
  title: "Busiest prefixes of the last hour",
  nameOf: (load) => keyText(load.prefix),
  requests: ["Requests", (load) => load.reads_per_second + load.writes_per_second],
  traffic: ["Written", (load) => load.written_bytes_per_second],
  columns: [
    ["Prefix", (row) => prefixLink(row.prefix), "wide"],
    ["Reads/s", (row) => number(row.reads_per_second), "number"],
    ["Writes/s", (row) => number(row.writes_per_second), "number"],
    ["Written/s", (row) => bytes(row.written_bytes_per_second), "number"],
  ],
};

/** @type {Page} */
export function pastPrefixes({ signal }) {
  const listed = loadHistory("prefixes", { signal, intervalMs: HISTORY_INTERVAL_MS });
  const view = busiestView(RANKING);
  return () =>
    loaded(listed, ({ minutes, missing, local }) => {
      const loads = minutes.map(({ unix_ms, prefixes }) => ({ unix_ms, loads: prefixes }));
      return [local ? notice("info", LOCAL) : missingNotice(missing), view(loads, missing)];
    });
}
