// The progress of moving replicas and of a growth or a merge.

import { card, progress } from "../../components/layout.js";
import { badge, growthTitle } from "../../components/status.js";
import { table } from "../../components/table.js";
import { memberName } from "../../core/cluster.js";
import { h } from "../../core/dom.js";
import { bytes, counted, UNKNOWN } from "../../core/format.js";

const MOVES_MAX = 8;

/** @param {Move[]} moves */
export function movesCard(moves) {
  const running = moves.filter((move) => move.running);
  const waiting = moves.filter((move) => !move.running);
  const left = moves.reduce((sum, move) => sum + move.bytes_left, 0);
  const shown = [...running, ...waiting].slice(0, Math.max(running.length, MOVES_MAX));
  return card(
    "Moves",
    `${running.length} running · ${waiting.length} waiting · ${bytes(left)} left`,
    table(shown, (move) => `${move.partition} ${move.from} ${move.to}`, [
      ["Replica of", (move) => h("strong", {}, `Partition ${move.partition}`)],
      ["From", (move) => (move.from ? memberName(move.from) : UNKNOWN)],
      ["To", (move) => (move.to ? memberName(move.to) : UNKNOWN)],
      ["Progress", (move) => transfer(`Move of partition ${move.partition}`, move), "wide"],
    ]),
    moves.length > shown.length && h("footer", {}, `${counted(moves.length - shown.length, "more move")} waiting`),
  );
}

/** @param {Growth} growth */
export function growthCard(growth) {
  const total = growth.splits_done + growth.splits_left;
  const step = growth.merged_with ? "This merge" : "This split";
  return card(
    growthTitle(growth),
    growth.stopped && badge("critical", "Stopped after repeated failures"),
    table([growth], () => "growth", [
      !growth.merged_with && ["Splitting", () => h("strong", {}, `Partition ${growth.source}`)],
      [step, () => transfer(step, growth), "wide"],
      total > 1 && [
        "All splits",
        () => progress("All splits", growth.splits_done, total, `${growth.splits_done} of ${total}`),
        "wide",
      ],
    ]),
  );
}

/** @type {(label: string, transfer: Transfer) => View} */
function transfer(label, { running, bytes_done: done, bytes_left: left }) {
  if (!running) return badge("neutral", "Waiting");
  // After the copy, the old replica remains for some seconds, and no sizes are reported.
  if (left === 0) return progress(label, 1, 1, "finishing");
  return progress(label, done, done + left, `${bytes(done)} of ${bytes(done + left)}`);
}
