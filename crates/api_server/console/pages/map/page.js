// The map: moves in progress, the health of each partition, and the replicas of each node.

import { loaded } from "../../components/feedback.js";
import { figures } from "../../components/layout.js";
import { cluster } from "../../core/cluster.js";
import { redraw } from "../../core/dom.js";
import { href } from "../../core/route.js";
import { growthCard, movesCard } from "./moves.js";
import { nodesCard } from "./nodes.js";
import { partitionGrid, replicasCard } from "./partitions.js";

/** @type {Page} */
export function mapPage({ params }) {
  let chosen = params.get("partition");

  /** @param {Partition} partition */
  function toggle({ number }) {
    chosen = chosen === String(number) ? null : String(number);
    history.replaceState(null, "", href("map", { partition: chosen }));
    redraw();
  }

  return () =>
    loaded(cluster, (overview) => {
      const { nodes, partitions, moves, growth } = overview;
      const isSingle = partitions.length === 1;
      const healthy = partitions.filter(({ health }) => health === "healthy");
      const selected = isSingle ? undefined : partitions.find(({ number }) => String(number) === chosen);
      return [
        figures({
          "Reachable nodes": `${nodes.filter((node) => node.reachable).length} of ${nodes.length}`,
          "Healthy partitions": `${healthy.length} of ${partitions.length}`,
          "Replication factor": overview.replication_factor,
          "Replicas to move": moves.length,
        }),
        growth && growthCard(growth),
        moves.length > 0 && movesCard(moves),
        !isSingle && partitionGrid(overview, selected, toggle),
        selected && replicasCard(overview, selected),
        nodesCard(overview, selected),
        isSingle && replicasCard(overview, partitions[0]),
      ];
    });
}
