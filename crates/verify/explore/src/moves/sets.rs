//! The searches that are run.

use base::planted::Defect;
use kernel::Protocol;

use super::Config;
use super::world::{Budget, Situation};

const NONE: Budget = Budget { detours: 0, campaigns: 0, crashes: 0, losses: 0, isolations: 0 };

/// The only voter moves from node 1 to node 2 and back.
fn one_voter(name: &'static str, protocol: Protocol, budget: Budget, goals: &'static [Situation]) -> Config {
    let route: &[&[u64]] = &[&[1], &[2], &[1]];
    Config { name, protocol, nodes: 2, route, slow_nodes: &[], is_stepwise: true, budget, goals }
}

/// The leader's replica, one of three voters, moves from node 1 to node 4 and back.
fn three_voters(name: &'static str, protocol: Protocol, budget: Budget, goals: &'static [Situation]) -> Config {
    let route: &[&[u64]] = &[&[1, 2, 3], &[2, 3, 4], &[1, 2, 3]];
    Config { name, protocol, nodes: 4, route, slow_nodes: &[], is_stepwise: false, budget, goals }
}

fn stale_topologies(protocol: Protocol) -> Config {
    let goals = &[Situation::Returned, Situation::ReplacedOrderWon, Situation::OldTopologyIgnored];
    let config = one_voter("stale-topologies", protocol, Budget { detours: 1, ..NONE }, goals);
    Config { slow_nodes: &[1, 2], is_stepwise: false, ..config }
}

fn stale_challenger(protocol: Protocol) -> Config {
    let goals = &[Situation::Moved, Situation::StaleOrderIgnored, Situation::ReplacedOrderWon];
    let config = three_voters("stale-challenger", protocol, Budget { detours: 1, campaigns: 1, ..NONE }, goals);
    Config { slow_nodes: &[2], route: &config.route[..2], ..config }
}

/// The searches of every test run.
#[must_use]
pub fn small(protocol: Protocol) -> Vec<Config> {
    use Situation::{ChangeLost, DeletedSender, JointInherited, Returned};
    vec![
        stale_topologies(protocol),
        one_voter("crash", protocol, Budget { crashes: 1, detours: 1, ..NONE }, &[Returned, JointInherited]),
        one_voter("loss", protocol, Budget { losses: 1, detours: 1, ..NONE }, &[Returned]),
        stale_challenger(protocol),
        three_voters(
            "isolation",
            protocol,
            Budget { isolations: 1, campaigns: 1, ..NONE },
            &[Returned, ChangeLost, DeletedSender],
        ),
    ]
}

/// A search that finds the defect, if it is one of the move protocol.
#[must_use]
pub fn for_defect(defect: Defect, protocol: Protocol) -> Option<Config> {
    match defect {
        Defect::OrderWithoutBase | Defect::ReportedWhenAppended => Some(stale_challenger(protocol)),
        Defect::OrderWithdrawn
        | Defect::UnlistedWhenReplaced
        | Defect::UnlistedWhenOrdered
        | Defect::OldTopologyFollowed
        | Defect::ReplicaIdIsNodeId => Some(stale_topologies(protocol)),
        _ => None,
    }
}
