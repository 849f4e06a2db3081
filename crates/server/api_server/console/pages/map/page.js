// The map: moves in progress, the health and the range of each partition, and the replicas of each node.

import { loaded } from "../../components/feedback.js";
import { icon } from "../../components/icon.js";
import { figures } from "../../components/layout.js";
import { cluster } from "../../core/cluster.js";
import { h, redraw } from "../../core/dom.js";
import { bytes, duration, number } from "../../core/format.js";
import { href } from "../../core/route.js";
import { growthCard, movesCard } from "./moves.js";
import { nodesCard } from "./nodes.js";
import { partitionGrid, rangesCard, replicasCard } from "./partitions.js";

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
      const { nodes, partitions, moves, growth, auto } = overview;
      const isSingle = partitions.length === 1;
      const healthy = partitions.filter(({ health }) => health === "healthy");
      const selected = isSingle ? undefined : partitions.find(({ number }) => String(number) === chosen);
      return [
        figures({
          "Reachable nodes": fraction(nodes.filter((node) => node.reachable).length, nodes.length),
          "Healthy partitions": fraction(healthy.length, partitions.length),
          "Replication factor": overview.replication_factor,
          "Replicas to move": moves.length,
          "Automatic splits": auto ? "On" : "Off",
        }),
        auto &&
          figures({
            "Split above a size of": bytes(auto.split_bytes),
            "Split above a load of": `${number(auto.split_rate)} requests/s`,
            "Spread over all nodes from": bytes(auto.spread_bytes),
            "Merge if small and idle for": duration(auto.merge_after_ms),
          }),
        growth && growthCard(growth),
        moves.length > 0 && movesCard(moves),
        !isSingle && partitionGrid(overview, selected, toggle),
        selected && replicasCard(overview, selected),
        nodesCard(overview, selected),
        isSingle && replicasCard(overview, partitions[0]),
        partitions.some(({ range }) => range) && rangesCard(overview),
      ];
    });
}

/** @type {(good: number, all: number) => View} */
function fraction(good, all) {
  const text = `${good} of ${all}`;
  return good < all ? h("span.warning.toned", {}, icon("warning"), text) : text;
}
