//! An exhaustive search of the creation of a cluster of three, with the real [`Plan::decide`]. Responses are collected
//! one at a time, so they can be stale. Nodes restart at any time, and up to two volumes are lost.

use std::collections::BTreeSet;
use std::time::Duration;

use base::{ClusterId, NodeId};
use member::config::InitialMember;
use member::peer::survey::{Response, Standing};
use member::shared::member_list::{Founding, founders};

use super::decision::{Decision, Plan, Seed};

const NAMES: [&str; 3] = ["a", "b", "c"];
const LOSSES_MAX: u64 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Defect {
    ConstantIncarnations,
    MembersRespondAsEmpty,
}

#[derive(Debug, PartialEq, Eq)]
enum Violation {
    /// Two volumes have had the same member ID.
    IdentityReused,
    /// A cluster has a quorum while a volume may hold the writes of another.
    SecondCluster,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Volume {
    incarnation: u64,
    cluster: Option<ClusterId>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Node {
    volume: Volume,
    was_in_quorum: bool,
    /// The responses to its current survey.
    seen: [Option<Volume>; 3],
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    nodes: [Node; 3],
    losses: u64,
    used: BTreeSet<NodeId>,
}

impl State {
    fn successors(&self, me: usize, defect: Option<Defect>) -> Result<Vec<Self>, Violation> {
        let mut states = Vec::new();
        let mut step = |change: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            change(&mut next);
            states.push(next);
        };
        if self.losses < LOSSES_MAX {
            step(&|next| {
                next.losses += 1;
                next.nodes[me] = Node::default();
                next.nodes[me].volume.incarnation = next.losses;
            });
        }
        if self.nodes[me].volume.cluster.is_none() {
            // A restart discards the survey.
            step(&|next| next.nodes[me].seen = [None; 3]);
            for other in (0..NAMES.len()).filter(|other| *other != me) {
                step(&|next| next.nodes[me].seen[other] = Some(self.nodes[other].volume));
            }
            states.extend(self.decide(me, defect).map(|(cluster, id)| self.create(me, cluster, id)).transpose()?);
        }
        Ok(states)
    }

    /// The identity that the node takes if its survey ends now.
    fn decide(&self, me: usize, defect: Option<Defect>) -> Option<(ClusterId, NodeId)> {
        let members = NAMES.map(|name| InitialMember { name: name.into(), peer_urls: vec![name.into()] });
        let plan = Plan::new(&members, "t", Founding::default(), Seed::Unwanted).unwrap();
        let respond = |volume: Volume| {
            let incarnation = if defect == Some(Defect::ConstantIncarnations) { 0 } else { volume.incarnation };
            match volume.cluster.filter(|_| defect != Some(Defect::MembersRespondAsEmpty)) {
                None => Response::Empty { incarnation, plan: plan.hash() },
                Some(cluster) => Response::Member { incarnation, cluster, sender: Standing::NameInUse },
            }
        };
        let mut seen = self.nodes[me].seen;
        seen[me] = Some(self.nodes[me].volume);
        let responses = seen.map(|volume| volume.map(respond).ok_or_else(String::new));
        let Decision::Create(token) =
            plan.decide(NAMES[me], &NAMES.into_iter().zip(responses).collect(), Duration::ZERO)
        else {
            return None;
        };
        let (cluster, members) = founders(&members, &token, Founding::default()).unwrap();
        Some((cluster, members.iter().find(|member| member.name == NAMES[me]).unwrap().id))
    }

    fn create(&self, me: usize, cluster: ClusterId, id: NodeId) -> Result<Self, Violation> {
        let mut next = self.clone();
        if !next.used.insert(id) {
            return Err(Violation::IdentityReused);
        }
        next.nodes[me].volume.cluster = Some(cluster);
        next.nodes[me].seen = [None; 3];
        let (members, others): (Vec<_>, Vec<_>) =
            next.nodes.iter_mut().partition(|node| node.volume.cluster == Some(cluster));
        if members.len() > others.len() {
            if others.iter().any(|node| node.was_in_quorum) {
                return Err(Violation::SecondCluster);
            }
            for node in members {
                node.was_in_quorum = true;
            }
        }
        Ok(next)
    }
}

/// Returns whether some execution creates a cluster of all three nodes.
fn check(defect: Option<Defect>) -> Result<bool, Violation> {
    let (mut visited, mut pending) = (BTreeSet::new(), vec![State::default()]);
    while let Some(state) = pending.pop() {
        for me in 0..NAMES.len() {
            pending.extend(state.successors(me, defect)?.into_iter().filter(|next| visited.insert(next.clone())));
        }
    }
    Ok(visited.iter().any(|state| state.nodes.iter().all(|node| node.was_in_quorum)))
}

#[test]
fn no_identity_is_reused_and_no_second_cluster_gets_a_quorum() {
    assert_eq!(check(None), Ok(true));
}

#[test]
fn planted_defects_are_found() {
    assert_eq!(check(Some(Defect::ConstantIncarnations)), Err(Violation::IdentityReused));
    assert_eq!(check(Some(Defect::MembersRespondAsEmpty)), Err(Violation::SecondCluster));
}
