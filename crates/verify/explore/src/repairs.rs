//! Checks the agreement by which a node gives up damaged replicas, with the decisions of `node`.
//!
//! Invariants: some replica of each group keeps its state. A replica is given up only while another is intact, unless
//! further damage has occurred since its own was found.
//!
//! Damage is latent until a read or a verification finds it. It can also disappear, when a snapshot replaces its file.
//! Responses arrive after any delay. Only the order of times matters, so a verification is either older or newer than a
//! node's damage. All replicas have applied the same entries; the simulator checks those that lag.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Index, NodeId};
use node::{AppliedIndexes, ReplicaHealth};

use crate::breadth::{self, Model, Report, situations};

situations! {
    /// A replica is given up, and receives its state again.
    Repaired,
    /// Two nodes lack replicas at the same time.
    TwoRepairs,
    /// An approval is dropped, because the damage has changed.
    ApprovalDropped,
}

/// The bounds of a search.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Each of them votes in every group.
    pub nodes: usize,
    /// The number of groups.
    pub groups: usize,
    /// How often damage occurs.
    pub damages: u8,
}

/// Explores every order of events.
#[must_use]
pub fn run(config: &Config) -> Report<Situation> {
    breadth::run::<World>(config, usize::MAX).report(Situation::ALL, Situation::is_in)
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Replica {
    Intact,
    /// Damage that nothing has read yet, with the number of its file.
    Latent(u8),
    Damaged(u8),
    Lacking,
}

/// The damaged file of each group that has one.
type Files = BTreeMap<usize, u8>;

#[derive(Clone, Hash, Default)]
struct Node {
    replicas: Vec<Replica>,
    /// The damage for which it requests verifications.
    files: Files,
    /// The replicas, as node and group, that were verified since those were found.
    verified: Vec<(usize, usize)>,
    /// The replicas that other nodes have vouched for.
    vouched: Vec<(usize, usize)>,
    /// Whether further damage has occurred since they were found.
    is_excused: bool,
    is_approved: bool,
}

impl Node {
    fn damaged(&self) -> Files {
        let file = |(group, replica): (usize, &Replica)| match replica {
            Replica::Damaged(file) => Some((group, *file)),
            Replica::Intact | Replica::Latent(_) | Replica::Lacking => None,
        };
        self.replicas.iter().enumerate().filter_map(file).collect()
    }
}

#[derive(Clone, Hash)]
struct World {
    nodes: Vec<Node>,
    damages: u8,
    situations: u32,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Damage { node: usize, group: usize },
    Verify { node: usize, group: usize },
    Install { node: usize, group: usize },
    Request { node: usize },
    Respond { node: usize, to: usize },
    Approve { node: usize },
    Restart { node: usize },
}

fn insert(set: &mut Vec<(usize, usize)>, replica: (usize, usize)) {
    if let Err(at) = set.binary_search(&replica) {
        set.insert(at, replica);
    }
}

fn applied(groups: impl Iterator<Item = usize>) -> AppliedIndexes {
    groups.map(|group| (GroupId(group as u64), Index(1))).collect()
}

impl World {
    fn has_intact(&self, group: usize) -> bool {
        self.nodes.iter().any(|node| node.replicas[group] == Replica::Intact)
    }

    fn reach(&mut self, situation: Situation) {
        self.situations |= 1 << situation as u8;
    }

    fn respond(&mut self, from: usize, to: usize) {
        let [newer, damaged_for, older] = [1, 2, 3].map(Duration::from_secs);
        for group in self.nodes[to].files.clone().into_keys() {
            let is_damaged = matches!(self.nodes[from].replicas[group], Replica::Damaged(_) | Replica::Lacking);
            let verified = Some(if self.nodes[to].verified.contains(&(from, group)) { newer } else { older });
            if (ReplicaHealth { is_damaged, verified }).vouches(damaged_for) {
                insert(&mut self.nodes[to].vouched, (from, group));
            }
        }
    }

    fn may_approve(&self, node: usize) -> bool {
        let Node { files, vouched, is_approved, .. } = &self.nodes[node];
        let of = |other| applied(vouched.iter().filter(|(by, _)| *by == other).map(|(_, group)| *group));
        let others = (0..self.nodes.len()).map(|other| (NodeId(other as u64), of(other))).collect();
        let voters = |_| (0..self.nodes.len() as u64).map(NodeId).collect();
        !is_approved && !files.is_empty() && node::last_copy(&applied(files.keys().copied()), &others, voters).is_none()
    }

    fn restart(&mut self, node: usize) -> Result<(), String> {
        let replicas = self.nodes[node].replicas.clone();
        let before = std::mem::replace(&mut self.nodes[node], Node { replicas, ..Node::default() });
        if !node::is_approved(&before.files, &before.damaged()) {
            self.reach(Situation::ApprovalDropped);
            return Ok(());
        }
        for group in before.files.into_keys() {
            self.nodes[node].replicas[group] = Replica::Lacking;
            if self.nodes.iter().all(|node| node.replicas[group] == Replica::Lacking) {
                return Err(format!("all replicas of group {group} are given up"));
            }
            if !before.is_excused && !self.has_intact(group) {
                return Err(format!("node {node} gives up group {group}, of which no replica was intact"));
            }
        }
        if self.nodes.iter().filter(|node| node.replicas.contains(&Replica::Lacking)).count() > 1 {
            self.reach(Situation::TwoRepairs);
        }
        Ok(())
    }
}

impl Model for World {
    type Config = Config;
    type Step = Step;

    fn initial(config: &Config) -> Self {
        let node = Node { replicas: vec![Replica::Intact; config.groups], ..Node::default() };
        Self { nodes: vec![node; config.nodes], damages: 0, situations: 0 }
    }

    fn steps(&self, config: &Config) -> Vec<Step> {
        let mut steps = Vec::new();
        for (node, state) in self.nodes.iter().enumerate() {
            for (group, replica) in state.replicas.iter().enumerate() {
                let is_intact = *replica == Replica::Intact;
                steps.extend((is_intact && self.damages < config.damages).then_some(Step::Damage { node, group }));
                steps.extend((*replica != Replica::Lacking).then_some(Step::Verify { node, group }));
                steps.extend((!is_intact && self.has_intact(group)).then_some(Step::Install { node, group }));
            }
            steps.extend((!state.is_approved && state.files != state.damaged()).then_some(Step::Request { node }));
            steps.extend((0..self.nodes.len()).filter(|to| *to != node).map(|to| Step::Respond { node, to }));
            steps.extend(self.may_approve(node).then_some(Step::Approve { node }));
            steps.extend(state.is_approved.then_some(Step::Restart { node }));
        }
        steps
    }

    fn after(&self, _: &Config, step: &Step) -> Result<Self, String> {
        let mut next = self.clone();
        match *step {
            Step::Damage { node, group } => {
                next.damages += 1;
                next.nodes[node].replicas[group] = Replica::Latent(next.damages);
                next.nodes.iter_mut().for_each(|node| node.is_excused = !node.files.is_empty());
            }
            Step::Verify { node, group } => {
                if let Replica::Latent(file) = next.nodes[node].replicas[group] {
                    next.nodes[node].replicas[group] = Replica::Damaged(file);
                }
                let others = next.nodes.iter_mut().enumerate().filter(|(other, _)| *other != node);
                for (_, other) in others.filter(|(_, other)| other.files.contains_key(&group)) {
                    insert(&mut other.verified, (node, group));
                }
            }
            Step::Install { node, group } => {
                if std::mem::replace(&mut next.nodes[node].replicas[group], Replica::Intact) == Replica::Lacking {
                    next.reach(Situation::Repaired);
                }
            }
            Step::Request { node } => {
                let (replicas, files) = (self.nodes[node].replicas.clone(), self.nodes[node].damaged());
                next.nodes[node] = Node { replicas, files, ..Node::default() };
            }
            Step::Respond { node, to } => next.respond(node, to),
            Step::Approve { node } => next.nodes[node].is_approved = true,
            Step::Restart { node } => next.restart(node)?,
        }
        Ok(next)
    }

    fn describe(&self, step: &Step) -> String {
        format!("{step:?}")
    }

    fn take_situations(&mut self) -> u32 {
        std::mem::take(&mut self.situations)
    }
}
