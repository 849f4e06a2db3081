//! Nodes that join, drain and leave, and the settings of the planner.
//!
//! Invariant: no accepted change takes a live majority from a group that has one. Only an unsafe removal takes
//! away the copy that a repair needs.

use std::time::Duration;

use base::{GroupId, NodeId};

use super::cluster::Cluster;
use super::refusal::{GRACE_PERIOD_MAX, GRACE_PERIOD_MIN, NODES_MAX, Refusal, WEIGHT_MAX, ZONE_BYTES_MAX};
use crate::layout::{
    Observed, choose_voters, is_majority, is_removed, is_serving, memberships, needs_copy_on, replica_count, voters_of,
};
use crate::topology::{Factor, Intent, NodeRecord, Replica, Topology};

/// Checks the name of a zone. The empty name means no zone.
pub fn check_zone(zone: &str) -> Result<(), Refusal> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte);
    let is_valid = zone.len() <= ZONE_BYTES_MAX && zone.bytes().all(is_allowed);
    if is_valid { Ok(()) } else { Err(Refusal::BadZone(zone.to_owned())) }
}

/// Checks the weight of a node.
pub fn check_weight(weight: u32) -> Result<(), Refusal> {
    if (1..=WEIGHT_MAX).contains(&weight) { Ok(()) } else { Err(Refusal::BadWeight(weight)) }
}

/// The node that has joined with this incarnation. A repeated request to join gets it, and changes nothing.
#[must_use]
pub fn node_of(topology: &Topology, incarnation: u64) -> Option<NodeId> {
    topology.nodes.iter().find(|(_, record)| record.incarnation == Some(incarnation)).map(|(node, _)| *node)
}

impl Cluster {
    /// Admits a node that asks to join; see [`node_of`] for a repeated request. If no replication factor has been
    /// chosen, it becomes 3, or 5 with five or more voters.
    pub fn admit(&self, node: NodeId, incarnation: u64, zone: &str, weight: u32) -> Result<Topology, Refusal> {
        check_zone(zone)?;
        check_weight(weight)?;
        if let Some(admitted) = node_of(&self.topology, incarnation) {
            return Err(Refusal::NodeExists(admitted));
        }
        let record =
            NodeRecord { zone: zone.to_owned(), weight, incarnation: Some(incarnation), ..NodeRecord::default() };
        let mut next = self.with_new_node(node, record)?;
        next.factor.get_or_insert(if voters_of(&self.members).count() >= 5 { Factor::Five } else { Factor::Three });
        Ok(next)
    }

    /// Announces a node that will start later, as etcd's `member add` does.
    pub fn announce(&self, node: NodeId, is_learner: bool) -> Result<Topology, Refusal> {
        let intent = if is_learner { Intent::Learn } else { Intent::Serve };
        self.with_new_node(node, NodeRecord { intent, ..NodeRecord::default() })
    }

    /// Lets a learner that has caught up serve.
    pub fn promote(&self, node: NodeId) -> Result<Topology, Refusal> {
        let record = self.record(node)?;
        let is_ready = record.has_started && self.reports.contains_key(&node);
        match record.intent {
            Intent::Learn | Intent::Serve if !record.has_started => Err(Refusal::LearnerNotReady(node)),
            Intent::Learn if is_ready => Ok(self.with_intent(node, Intent::Serve)),
            Intent::Learn => Err(Refusal::LearnerNotReady(node)),
            Intent::Serve | Intent::Drain | Intent::Leave | Intent::Remove => Err(Refusal::NotLearner(node)),
        }
    }

    /// Moves a node's replicas and its vote to other nodes. It remains a member.
    pub fn drain(&self, node: NodeId) -> Result<Topology, Refusal> {
        match self.record(node)?.intent {
            Intent::Serve => self.evacuate(node, Intent::Drain),
            Intent::Drain | Intent::Leave => Ok(self.manage()),
            Intent::Learn => Err(Refusal::IsLearner(node)),
            Intent::Remove => Err(Refusal::BeingRemoved(node)),
        }
    }

    /// Lets a node that is drained, or is being drained for its removal, serve again.
    pub fn cancel_drain(&self, node: NodeId) -> Result<Topology, Refusal> {
        match self.record(node)?.intent {
            Intent::Drain | Intent::Leave => Ok(self.with_intent(node, Intent::Serve)),
            Intent::Serve | Intent::Learn => Err(Refusal::NotDraining(node)),
            Intent::Remove => Err(Refusal::BeingRemoved(node)),
        }
    }

    /// Drains a node and then removes it. A silent node that cannot be drained is removed at once.
    ///
    /// `is_unsafe` allows that even if a partition then never regains its majority and needs
    /// [`Cluster::recover_partition`], or if a repair may need the node.
    pub fn remove(&self, node: NodeId, is_unsafe: bool) -> Result<Topology, Refusal> {
        let is_silent = !self.reports.contains_key(&node);
        match self.record(node)?.intent {
            Intent::Learn | Intent::Remove => self.expel(node, is_unsafe),
            // A drain may never find a replica to copy.
            _ if is_silent && is_unsafe && self.check_copies(node).is_err() => self.expel(node, is_unsafe),
            Intent::Serve | Intent::Drain | Intent::Leave => match self.evacuate(node, Intent::Leave) {
                Err(_) if is_silent => self.expel(node, is_unsafe),
                result => result,
            },
        }
    }

    /// Removes a node without draining it, as etcd's `member remove` does. Fewer nodes than the factor may remain.
    pub fn remove_at_once(&self, node: NodeId) -> Result<Topology, Refusal> {
        self.expel(node, false)
    }

    /// Checks that no group with damaged replicas depends on the copy that `node` has, or may have if it is silent.
    pub fn check_copies(&self, node: NodeId) -> Result<(), Refusal> {
        let observed = self.observed();
        let group = needs_copy_on(&self.completed(&self.topology, &observed), &self.members, &observed, node);
        let Some(group) = group else { return Ok(()) };
        let unknown = self.reports.keys().find(|other| **other != node && self.is_unconnectable(**other));
        Err(unknown.map_or(Refusal::NeededCopy { group, node }, |other| Refusal::Unconnectable(*other)))
    }

    /// Changes the replication factor, the grace period, or both.
    pub fn set(&self, factor: Option<Factor>, grace_period: Option<Duration>) -> Result<Topology, Refusal> {
        let mut next = if factor.is_some() { self.manage() } else { self.topology.next() };
        if let Some(period) = grace_period {
            if !(GRACE_PERIOD_MIN..=GRACE_PERIOD_MAX).contains(&period) {
                return Err(Refusal::BadGracePeriod(period));
            }
            next.grace_period = period;
        }
        if factor.is_some() && factor != next.factor {
            next.factor = factor;
            let observed = self.observed();
            check_node_count(&self.completed(&next, &observed))?;
            self.check_quotas(&next, &observed)?;
        }
        Ok(next)
    }

    /// Replaces the leader zones of `next`, which is about to be proposed. Any zone makes the cluster managed, because
    /// only then does the topology record the zones of the nodes.
    pub fn with_leader_zones(&self, mut next: Topology, zones: &[String]) -> Result<Topology, Refusal> {
        let nodes = self.completed(&next, &self.observed()).nodes;
        for zone in zones {
            check_zone(zone)?;
            if zone.is_empty() || nodes.values().all(|record| record.zone != *zone) {
                return Err(Refusal::UnknownZone(zone.clone()));
            }
        }
        next.leader_zones = zones.iter().cloned().collect();
        Ok(if zones.is_empty() { next } else { self.managed(next) })
    }

    /// Stops the planner from starting moves, or lets it continue. Moves in progress finish.
    #[must_use]
    pub fn pause(&self, is_paused: bool) -> Topology {
        let mut next = self.topology.next();
        next.is_paused = is_paused;
        next
    }

    /// The zone of `node`, if `next` takes the last serving node from it.
    #[must_use]
    pub fn emptied_zone(&self, next: &Topology, node: NodeId) -> Option<String> {
        let observed = self.observed();
        let (before, after) = (self.completed(&self.topology, &observed), self.completed(next, &observed));
        let zone = &before.nodes.get(&node).filter(|record| !record.zone.is_empty())?.zone;
        let is_served = |it: &Topology| it.nodes.values().any(|record| record.zone == *zone && is_serving(record));
        (is_served(&before) && !is_served(&after)).then(|| zone.clone())
    }

    fn record(&self, node: NodeId) -> Result<NodeRecord, Refusal> {
        self.manage().nodes.remove(&node).ok_or(Refusal::UnknownNode(node))
    }

    fn with_intent(&self, node: NodeId, intent: Intent) -> Topology {
        let mut next = self.manage();
        next.nodes.entry(node).and_modify(|record| record.intent = intent);
        next
    }

    fn with_new_node(&self, node: NodeId, record: NodeRecord) -> Result<Topology, Refusal> {
        let mut next = self.manage();
        if next.nodes.contains_key(&node) {
            return Err(Refusal::NodeExists(node));
        }
        if next.nodes.len() >= NODES_MAX {
            return Err(Refusal::TooManyNodes);
        }
        next.nodes.insert(node, NodeRecord { has_started: false, ..record });
        Ok(next)
    }

    /// Gives a node [`Intent::Remove`]. A live node takes part in the changes that remove it, but a silent one cannot.
    fn expel(&self, node: NodeId, is_unsafe: bool) -> Result<Topology, Refusal> {
        let record = self.record(node)?;
        let observed = self.observed();
        if record.is_given_up() || (record.intent == Intent::Remove && observed.is_live(node)) {
            return Ok(self.manage());
        }
        let mut next = self.with_intent(node, Intent::Remove);
        next.nodes.entry(node).and_modify(|record| record.is_dead = !observed.is_live(node));
        // The source still has all keys, so no target is worth keeping the node for.
        if next.target_rows().any(|row| row.replica_on(node).is_some()) {
            next.abort_attempt("a node of a new partition was removed");
        }
        let completed = self.completed(&next, &observed);
        if serving_nodes(&completed) == 0 {
            return Err(Refusal::LastNode(node));
        }
        let stays = |voter: NodeId| !is_removed(&completed, voter);
        let rows = completed.rows.iter().flat_map(|(id, row)| memberships(row).map(|members| (*id, members)));
        let mut rows = rows.filter(|(_, members)| votes_in(members, node));
        if !observed.is_live(node) {
            // The node may only be restarting, and its return would save the partition.
            return match rows.find(|(_, members)| !is_unsafe && !is_majority(voters_of(members), stays)) {
                Some((partition, _)) => Err(Refusal::Irreversible { partition, node }),
                None if is_unsafe => Ok(next),
                None => self.check_copies(node).map(|()| next),
            };
        }
        let group_0 = votes_in(&self.members, node).then_some((GroupId::META, &self.members[..]));
        for (group, members) in group_0.into_iter().chain(rows) {
            let remaining = voters_of(members).filter(|voter| stays(*voter));
            if !observed.has_majority(voters_of(members)) || !observed.has_majority(remaining) {
                return Err(Refusal::LosesMajority { group, node });
            }
        }
        self.check_copies(node)?;
        self.check_quotas(&next, &observed)?;
        Ok(next)
    }

    /// Gives a node an intent that drains it, if the drain can finish.
    fn evacuate(&self, node: NodeId, intent: Intent) -> Result<Topology, Refusal> {
        let next = self.with_intent(node, intent);
        let observed = self.observed();
        let predicted = self.predict(&next, &observed).topology;
        if serving_nodes(&predicted) == 0 {
            return Err(Refusal::LastNode(node));
        }
        let votes = votes_in(&self.members, node);
        if votes || predicted.replicas_on(node).next().is_some() {
            check_node_count(&predicted)?;
        }
        if votes && !observed.has_majority(choose_voters(&predicted, &self.members, &observed, None)) {
            return Err(Refusal::LosesMajority { group: GroupId::META, node });
        }
        for (partition, row) in predicted.rows.iter().filter(|(_, row)| row.replica_on(node).is_some()) {
            if !observed.has_majority(row.voters()) {
                return Err(Refusal::NoMajority(*partition));
            }
            if !observed.has_majority(row.target.iter().copied()) {
                return Err(Refusal::LosesMajority { group: *partition, node });
            }
        }
        self.check_quotas(&next, &observed)?;
        Ok(next)
    }

    /// Refuses `next` if it leaves a replica without a place that has one now.
    fn check_quotas(&self, next: &Topology, observed: &Observed) -> Result<(), Refusal> {
        let before = self.predict(&self.topology, observed).shortages.partitions;
        match self
            .predict(next, observed)
            .shortages
            .partitions
            .into_iter()
            .find(|partition| !before.contains(partition))
        {
            Some(partition) => Err(Refusal::QuotaExceeded { partition, bytes: observed.bytes(partition) }),
            None => Ok(()),
        }
    }
}

fn votes_in(members: &[Replica], node: NodeId) -> bool {
    voters_of(members).any(|voter| voter == node)
}

fn serving_nodes(topology: &Topology) -> usize {
    topology.nodes.values().filter(|record| is_serving(record) && record.has_started).count()
}

fn check_node_count(topology: &Topology) -> Result<(), Refusal> {
    let nodes = serving_nodes(topology);
    match replica_count(topology) {
        Some(factor) if nodes < factor => Err(Refusal::TooFewNodes { nodes, factor }),
        _ => Ok(()),
    }
}
