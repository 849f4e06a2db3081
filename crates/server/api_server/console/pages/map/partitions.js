// The grid of all partitions, the replicas of the selected one, and the ranges of keys.

import { shortened } from "../../components/data.js";
import { card, meter } from "../../components/layout.js";
import { badge, lag, memberBadge } from "../../components/status.js";
import { table } from "../../components/table.js";
import { keyText } from "../../core/bytes.js";
import { memberName } from "../../core/cluster.js";
import { h } from "../../core/dom.js";
import { bytes, number, UNKNOWN } from "../../core/format.js";
import { legend, MARKS } from "./marks.js";

const BOUND_CHARACTERS_MAX = 80;

/** @type {Record<Partition["health"], Tone>} */
const TONES = { healthy: "good", under_replicated: "warning", unavailable: "critical" };

/** @type {(overview: Overview, selected: Partition | undefined, toggle: (partition: Partition) => void) => View} */
export function partitionGrid({ partitions, moves }, selected, toggle) {
  const cells = partitions.map((partition) => {
    const { label, symbol, style } = markOf(partition, moves);
    const title = `Partition ${partition.number}: ${label}`;
    const attributes = {
      class: style,
      title,
      "aria-label": title,
      "aria-pressed": String(partition === selected),
      tabindex: partition === (selected ?? partitions[0]) ? 0 : -1,
      onclick: () => toggle(partition),
    };
    return h("button.cell", attributes, `${symbol}${partition.number}`);
  });
  // Splits and merges use new numbers, so even a few partitions can have long ones.
  const digits = Math.max(3, ...partitions.map(({ number }) => String(number).length));
  const style = { gridTemplateColumns: `repeat(auto-fill, minmax(${7 + 9 * digits}px, 1fr))` };
  return card(
    "Partitions",
    legend(["healthy", "moving", "lagging", "under_replicated", "unavailable"]),
    h("div.partitions", { style, role: "toolbar", "aria-label": "Select a partition", onkeydown: moveFocus }, cells),
    h("footer", {}, "Select a partition to see its replicas and their lag."),
  );
}

/** @type {(overview: Overview, partition: Partition) => View} */
export function replicasCard({ nodes, partitions }, partition) {
  const rows = nodes.flatMap((member) =>
    partition.replicas.filter(({ node }) => node === member.id).map((replica) => ({ ...replica, member })),
  );
  return card(
    partitions.length === 1 ? "Replicas" : `Replicas of partition ${partition.number}`,
    [partition.bytes !== null && bytes(partition.bytes), badge(TONES[partition.health], MARKS[partition.health].label)],
    table(rows, (row) => row.node, [
      ["Node", (row) => h("strong", {}, memberName(row.node))],
      ["State", (row) => memberBadge(row.member)],
      [
        "Role",
        (row) => (row.node === partition.leader ? h("strong", {}, "Leader") : row.voter ? "Voter" : "Non-voter"),
      ],
      nodes.some((node) => node.zone) && ["Zone", (row) => row.member.zone || UNKNOWN],
      ["Lag", lag, "number"],
    ]),
    partition.range && table([partition], () => "range", boundColumns(Infinity)),
  );
}

/** @param {Overview} overview Its partitions are in key order. */
export function rangesCard({ partitions, auto }) {
  // Only one partition starts at the lowest key, unless keys are hashed.
  const isHashed = !partitions[1]?.range?.key;
  const rateMax = Math.max(...partitions.map((row) => row.requests_per_second ?? 0));
  /** @param {Partition} partition */
  const load = ({ requests_per_second: rate }) => (rate === null ? UNKNOWN : meter(rate, rateMax, number(rate)));
  return card(
    "Ranges",
    isHashed && "Keys are also hashed, so a partition may hold only a part of its range",
    table(partitions, (row) => String(row.number), [
      ["Partition", (row) => h("strong", {}, `Partition ${row.number}`)],
      ...boundColumns(BOUND_CHARACTERS_MAX),
      ["Leader", (row) => (row.leader ? memberName(row.leader) : UNKNOWN)],
      ["Size", (row) => bytes(row.bytes), "number"],
      ["Requests/s", load, "wide"],
    ]),
    !auto && h("footer", {}, "Without automatic splits, only leaders count requests, so most reads are missing."),
  );
}

/** @type {(length: number) => import("../../components/table.js").Column<Partition>[]} */
function boundColumns(length) {
  /** @param {Base64 | null} [key] */
  const bound = (key) => (key ? h("span.data", {}, shortened(keyText(key), length)) : h("span.tag", {}, "no bound"));
  return [
    ["From", ({ range }) => bound(range?.key), "wide"],
    ["Below", ({ range }) => bound(range?.end), "wide"],
  ];
}

/** @type {(partition: Partition, moves: Move[]) => typeof MARKS.healthy} */
function markOf({ number, health, replicas }, moves) {
  if (health !== "healthy") return MARKS[health];
  if (moves.some((move) => move.running && move.partition === number)) return MARKS.moving;
  return replicas.some((replica) => replica.lagging) ? MARKS.lagging : MARKS.healthy;
}

/**
 * The grid is one stop of the Tab key, and the arrow keys move within it.
 * @param {KeyboardEvent & { currentTarget: HTMLElement, target: HTMLButtonElement }} event
 */
function moveFocus(event) {
  const cells = [...event.currentTarget.querySelectorAll("button")];
  const columns = cells.filter((cell) => cell.offsetTop === cells[0].offsetTop).length;
  const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -columns, ArrowDown: columns }[event.key];
  if (!step || event.altKey || event.metaKey) return;
  event.preventDefault();
  cells[cells.indexOf(event.target) + step]?.focus();
}
