// The marks on the map's numbered cells. Each has its own symbol or outline as well as a colour.

import { h } from "../../core/dom.js";

export const MARKS = {
  healthy: { label: "Healthy", symbol: "", style: "good" },
  under_replicated: { label: "Under-replicated", symbol: "▴", style: "warning outlined" },
  unavailable: { label: "Unavailable", symbol: "×", style: "critical filled" },
  lagging: { label: "Lagging", symbol: "~", style: "warning outlined" },
  moving: { label: "Moving", symbol: "→", style: "info dashed" },
  leader: { label: "Leader", symbol: "", style: "info filled" },
  follower: { label: "Follower", symbol: "", style: "neutral" },
  arriving: { label: "Arriving", symbol: "+", style: "info dashed" },
  leaving: { label: "Leaving", symbol: "−", style: "neutral dashed" },
  leaving_leader: { label: "Leader, leaving", symbol: "−", style: "info filled" },
};

/** @param {(keyof typeof MARKS)[]} names */
export function legend(names) {
  const marks = names.map((name) => MARKS[name]);
  return marks.map(({ label, symbol, style }) => h("span.legend", {}, h("span.cell", { class: style }, symbol), label));
}
