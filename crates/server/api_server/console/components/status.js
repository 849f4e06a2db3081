// The words, icons and colours for the states of the cluster, its members and their replicas.

import { cluster } from "../core/cluster.js";
import { h } from "../core/dom.js";
import { capitalized, counted, UNKNOWN } from "../core/format.js";
import { icon } from "./icon.js";

/** @type {Record<Overview["availability"] | "unknown", { tone: Tone, label: string, detail: string }>} */
const AVAILABILITY = {
  available: { tone: "good", label: "Available", detail: "The cluster serves reads and writes." },
  at_risk: { tone: "warning", label: "Available, at risk", detail: "The cluster still serves reads and writes." },
  read_only: { tone: "critical", label: "Read-only", detail: "The cluster serves reads, but refuses writes." },
  partial: { tone: "critical", label: "Partly available", detail: "Some partitions cannot serve requests." },
  unavailable: { tone: "critical", label: "Unavailable", detail: "Writes and linearizable reads fail." },
  unknown: { tone: "neutral", label: "Unknown", detail: "The console has no current report." },
};

export const ROLES = { leader: "Leader", voter: "Voter", non_voter: "Non-voter", none: UNKNOWN };

/** An outdated report says nothing about the present. */
export function availability() {
  return AVAILABILITY[cluster.data && !cluster.error ? cluster.data.availability : "unknown"];
}

/** @type {(tone: Tone, label: string) => View} */
export function badge(tone, label) {
  return h("span.badge", { class: tone }, icon(tone), label);
}

/** @param {Member} member */
export function memberBadge({ state, reachable, lagging }) {
  if (state === "dead") return badge("critical", "Dead");
  if (!reachable) return badge("critical", "Unreachable");
  if (state !== "serving") return badge("info", capitalized(state));
  return lagging ? badge("warning", "Lagging") : badge("good", "Serving");
}

/** @param {Growth} growth */
export function growthTitle({ goal, source, merged_with }) {
  return merged_with ? `Merging partitions ${source} and ${merged_with}` : `Growing to ${goal} partitions`;
}

/** @param {Lag} replica */
export function lag({ lag_entries, lagging }) {
  if (lag_entries === null) return lagging ? badge("warning", "Lagging") : UNKNOWN;
  const entries = counted(lag_entries, "entry", "entries");
  return lagging ? badge("warning", entries) : entries;
}
