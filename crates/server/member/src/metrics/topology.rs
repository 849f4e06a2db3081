//! The metrics of a managed cluster: the health of its partitions, the states of its nodes, and its growth.
//!
//! Every member reports the whole cluster, as far as its own topology and connections show it. A scrape therefore
//! contacts no other member, and the metrics remain available without a leader.

use base::NodeId;
use placement::admin::{Health, health};
use placement::{Growth, Intent, NodeRecord, Role, Topology};

use crate::metrics::{gauge, header, line};

/// The values of the label `state` of `sinew_nodes`.
const STATES: [&str; 7] = ["serving", "joining", "learner", "draining", "leaving", "unreachable", "dead"];

/// Writes the metrics, if the cluster is managed. `is_live` tells whether a node is this one or is connected to it.
pub(super) fn render(out: &mut String, topology: &Topology, is_live: impl Fn(NodeId) -> bool) {
    if !topology.is_managed {
        return;
    }
    header(out, "sinew_nodes", "gauge", "Nodes of the cluster by state, as this member sees them.");
    for state in STATES {
        let count = topology.nodes.iter().filter(|(id, node)| state_of(node, is_live(**id)) == state).count();
        line(out, format_args!("sinew_nodes{{state=\"{state}\"}} {count}"));
    }
    let partitions: Vec<Health> = topology.live_rows().map(|(_, row)| health(topology, row, &is_live)).collect();
    let count = |is_counted: fn(&Health) -> bool| partitions.iter().filter(|health| is_counted(health)).count();
    let help = "Partitions without a majority of replicas reachable from this member.";
    gauge(out, "sinew_partitions_unavailable", help, count(|health| health.is_unavailable));
    let help = "Partitions with fewer replicas reachable from this member than they should have.";
    gauge(out, "sinew_partitions_under_replicated", help, count(|health| health.is_under_replicated));
    let help = "Partitions of the cluster whose replicas are being changed.";
    gauge(out, "sinew_partitions_moving", help, count(|health| health.is_moving));
    gauge(out, "sinew_moves_paused", "Whether moves are paused.", u8::from(topology.is_paused));
    let growth = topology.growth.as_ref();
    gauge(
        out,
        "sinew_splits_finished",
        "Partitions that have been split.",
        topology.epoch.saturating_sub(topology.merges),
    );
    gauge(out, "sinew_merges_finished", "Pairs of partitions that have been merged.", topology.merges);
    let highest = topology.live_rows().map(|(group, _)| group.0).max().unwrap_or(0);
    gauge(out, "sinew_partition_numbers_used", "The highest partition number. Numbers are never reused.", highest);
    let help = "Whether partitions are split and merged automatically.";
    gauge(out, "sinew_partitions_automatic", help, u8::from(topology.auto.is_some()));
    let retired = topology.rows.keys().filter(|group| topology.role(**group) == Role::Retired);
    gauge(
        out,
        "sinew_groups_retired",
        "Split or merged partitions whose replicas have yet to be removed.",
        retired.count(),
    );
    let help = "Partitions that have yet to be split for the growth in progress.";
    gauge(out, "sinew_splits_pending", help, growth.filter(|it| !it.is_merge()).map_or(0, |it| it.pending.len()));
    let help = "Attempts to split or merge partitions that were aborted or cancelled.";
    gauge(out, "sinew_splits_aborted", help, topology.ended_attempts().saturating_sub(topology.epoch.into()));
    let help = "Whether a growth has stopped after repeated failures; `sinew status` shows why.";
    gauge(out, "sinew_growth_stopped", help, u8::from(growth.is_some_and(Growth::is_stopped)));
}

const fn state_of(node: &NodeRecord, is_live: bool) -> &'static str {
    match node.intent {
        _ if node.is_dead => "dead",
        _ if !node.has_started => "joining",
        _ if !is_live => "unreachable",
        Intent::Serve => "serving",
        Intent::Learn => "learner",
        Intent::Drain => "draining",
        Intent::Leave | Intent::Remove => "leaving",
    }
}

#[cfg(test)]
mod tests {
    use base::GroupId;
    use placement::{Factor, Table};

    use super::*;

    #[test]
    fn silent_nodes_make_their_partitions_under_replicated_and_then_unavailable() {
        let nodes = [1, 2, 3, 4].map(NodeId);
        let table = Table::from_iter([(GroupId(1), nodes[..3].to_vec()), (GroupId(2), nodes[1..].to_vec())]);
        let topology = Topology::of_table(nodes, &table, Factor::Three);
        let check = |silent: u64, expected: &[&str]| {
            let mut out = String::new();
            render(&mut out, &topology, |node| node.0 > silent);
            assert!(expected.iter().all(|wanted| out.lines().any(|line| line == *wanted)), "{out}");
        };
        check(0, &["sinew_nodes{state=\"serving\"} 4", "sinew_partitions_under_replicated 0"]);
        check(0, &["sinew_partition_numbers_used 2"]);
        check(1, &["sinew_partitions_under_replicated 1", "sinew_partitions_unavailable 0"]);
        check(2, &["sinew_nodes{state=\"unreachable\"} 2", "sinew_partitions_unavailable 1"]);
    }
}
