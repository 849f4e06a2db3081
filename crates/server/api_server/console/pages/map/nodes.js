// The nodes by zone, each with its replicas.

import { card } from "../../components/layout.js";
import { lag, memberBadge, ROLES } from "../../components/status.js";
import { memberName } from "../../core/cluster.js";
import { h } from "../../core/dom.js";
import { bytes, cores, counted } from "../../core/format.js";
import { legend, MARKS } from "./marks.js";

/** A node with more replicas shows the most notable ones. */
const CELLS_MAX = 48;
const MOST_NOTABLE_FIRST = [
  MARKS.lagging,
  MARKS.arriving,
  MARKS.leaving_leader,
  MARKS.leaving,
  MARKS.leader,
  MARKS.follower,
];

/** @type {(overview: Overview, selected?: Partition) => View} */
export function nodesCard(overview, selected) {
  const zones = [...Map.groupBy(overview.nodes, (node) => node.zone)].sort(([a], [b]) => a.localeCompare(b));
  const sections = zones.map(([zone, nodes]) =>
    h(
      "div.zone",
      { key: zone },
      h(
        "h3",
        {},
        zone || (zones.length > 1 ? "Unknown zone" : "All nodes"),
        h("span.muted", {}, counted(nodes.length, "node")),
      ),
      h(
        "div.nodes",
        {},
        nodes.map((node) => nodeTile(overview, node, selected)),
      ),
    ),
  );
  const key =
    overview.partitions.length > 1
      ? legend(["leader", "follower", "lagging", "arriving", "leaving"])
      : "One partition: every node holds all data";
  return card("Nodes and zones", key, h("div.zones", {}, sections));
}

/** @type {(overview: Overview, node: Member, selected?: Partition) => View} */
function nodeTile(overview, node, selected) {
  const isSingle = overview.partitions.length === 1;
  const isHolder = selected?.replicas.some((replica) => replica.node === node.id);
  const role = h(
    "span.cell.role",
    { class: MARKS[node.role === "leader" ? "leader" : "follower"].style },
    ROLES[node.role],
  );
  return h(
    "article.node",
    { key: node.id, "data-selected": isHolder, class: !node.reachable && "down" },
    h("header", {}, h("h4", { title: `ID ${node.id}` }, memberName(node.id)), memberBadge(node)),
    h(
      "small",
      {},
      isSingle ? ["Lag: ", lag(node)] : `Leads ${node.leaders} of ${node.replicas}`,
      node.bytes !== null && ` · ${bytes(node.bytes)}`,
    ),
    node.disk_bytes !== null && [
      h("small", {}, `CPU ${cores(node.cpu_cores)} · memory ${bytes(node.memory_bytes)}`),
      h("small", {}, `Disk: ${bytes(node.disk_free_bytes)} free of ${bytes(node.disk_bytes)}`),
    ],
    h("div.cells", {}, isSingle ? role : replicaCells(overview, node.id, selected)),
  );
}

/** @type {(overview: Overview, id: Id, selected?: Partition) => View} */
function replicaCells({ partitions, moves }, id, selected) {
  const running = moves.filter((move) => move.running && (move.from === id || move.to === id));
  const cells = partitions.flatMap((partition) => {
    const mark = markOf(partition, id, running);
    return mark ? [{ partition, mark, rank: partition === selected ? -1 : MOST_NOTABLE_FIRST.indexOf(mark) }] : [];
  });
  if (cells.length > CELLS_MAX) cells.sort((a, b) => a.rank - b.rank);
  const shown = cells.slice(0, CELLS_MAX).map(({ partition, mark }) => {
    const title = `Partition ${partition.number}: ${mark.label}`;
    return h(
      "span.cell",
      { class: mark.style, role: "img", title, "data-selected": partition === selected },
      `${mark.symbol}${partition.number}`,
    );
  });
  return [shown, cells.length > CELLS_MAX && h("small", {}, `and ${cells.length - CELLS_MAX} more`)];
}

/** @type {(partition: Partition, id: Id, moves: Move[]) => typeof MARKS.leader | null} */
function markOf({ number, leader, replicas }, id, moves) {
  const move = moves.find(({ partition }) => partition === number);
  if (leader === id) return move?.from === id ? MARKS.leaving_leader : MARKS.leader;
  if (move) return move.to === id ? MARKS.arriving : MARKS.leaving;
  const replica = replicas.find(({ node }) => node === id);
  if (!replica) return null;
  return replica.lagging ? MARKS.lagging : MARKS.follower;
}
