//! Decides whether nodes can be stopped without costing a group its majority.
//!
//! Invariant: a voter counts only if it is known to work, so missing information leads to a refusal.

use api::etcdserverpb::StatusResponse;
use api::sinew::v1::node::State;
use api::sinew::v1::{Node, PartitionPlacement};

use super::{Assessment, LAG_ENTRIES_MAX, reports};
use crate::server_error::ServerError;

/// Why nodes cannot be stopped now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hazard<'a> {
    /// A linearizable read fails, for this reason.
    Unavailable(&'a str),
    /// Groups would be left without a majority.
    LosesMajority {
        /// Their numbers. 0 is group 0.
        groups: Vec<u32>,
        /// Their other voters that are down, cut off, damaged or far behind.
        impaired: Vec<u64>,
    },
    /// This partition has no leader, so the progress of its replicas is unknown.
    NoLeader(u32),
    /// A member reports that replicas are missing, and the placement does not say which.
    UnknownReplicas,
    /// The partitions of a running split or merge are not listed yet, and might lose their majority.
    Replacing,
}

impl<'a> Assessment<'a> {
    /// Why stopping all of these nodes at once is not known to be safe.
    pub fn hazard_of_stopping(&self, stopped: &[u64]) -> Option<Hazard<'a>> {
        if let Some(reason) = self.read_failure {
            return Some(Hazard::Unavailable(reason));
        }
        let partitions = self.placement.map_or_default(|placement| placement.partitions.as_slice());
        let (mut groups, mut impaired) = (Vec::new(), Vec::new());
        let mut check = |group: u32, voters: &[u64], lagging: &[u64]| {
            let others = voters.iter().copied().filter(|id| !stopped.contains(id));
            let (sound, unsound): (Vec<_>, Vec<_>) =
                others.partition(|id| self.has_usable(*id, group) && !lagging.contains(id));
            if sound.len() <= voters.len() / 2 {
                groups.push(group);
                impaired.extend(unsound);
            }
        };
        check(0, &self.voters(), &[]);
        for partition in partitions {
            check(partition.number, &partition.voters, &partition.lagging);
            // A new replica gets its vote only when it has caught up.
            let lagging: Vec<_> =
                partition.lagging.iter().copied().filter(|it| partition.voters.contains(it)).collect();
            check(partition.number, &voters_after_moves(partition), &lagging);
        }
        groups.dedup();
        impaired.sort_unstable();
        impaired.dedup();
        if !groups.is_empty() {
            return Some(Hazard::LosesMajority { groups, impaired });
        }
        if let Some(partition) = partitions.iter().find(|partition| partition.leader == 0) {
            return Some(Hazard::NoLeader(partition.number));
        }
        if self.statuses().any(|status| reports(status, ServerError::ReplicasMissing))
            && partitions.iter().all(|partition| partition.lagging.is_empty())
        {
            return Some(Hazard::UnknownReplicas);
        }
        let absent = self.members.iter().filter(|it| stopped.contains(&it.id) || !self.works(it.id)).count();
        let is_replacing = self.placement.and_then(|placement| placement.growth.as_ref()).is_some_and(|it| it.running);
        (is_replacing && partitions.iter().any(|it| 2 * absent >= it.voters.len())).then_some(Hazard::Replacing)
    }

    /// Why the loss of some node is not known to be harmless.
    pub fn hazard_of_a_failure(&self) -> Option<Hazard<'a>> {
        self.members.iter().find_map(|member| self.hazard_of_stopping(&[member.id]))
    }

    /// Why the cluster cannot lose a node unless an operator changes it.
    pub fn lack_of_redundancy(&self) -> Option<&'static str> {
        let count = match self.managed() {
            Some(placement) => {
                let stays = |state| matches!(state, State::Serving | State::Joining | State::Dead);
                placement.nodes.iter().filter(|node| stays(node.state())).count()
            }
            None => self.voters().len(),
        };
        let has_single_replicas = self.managed().is_some_and(|placement| {
            placement.partitions.len() > 1 && placement.settings.as_ref().is_some_and(|it| it.replication_factor == "1")
        });
        match (count, has_single_replicas) {
            (..3, _) => Some("it has fewer than three nodes that can vote; add nodes"),
            (_, true) => Some("its replication factor is 1; run `sinew node set --replication-factor 3`"),
            (_, false) => None,
        }
    }

    /// Whether a member keeps up, and has no damage.
    pub(super) fn works(&self, id: u64) -> bool {
        self.keeps_up(id) && !self.reports_damage(id) && self.node(id).is_none_or(|node| node.unusable.is_empty())
    }

    /// Whether a member keeps up, and its replica of a group is usable, as the cluster decides that for removals.
    /// Damage that is in no named replica, such as that of the log, concerns all of them.
    fn has_usable(&self, id: u64, group: u32) -> bool {
        match self.node(id).map(|node| &node.unusable).filter(|unusable| !unusable.is_empty()) {
            Some(unusable) => self.keeps_up(id) && !unusable.contains(&group),
            None => self.works(id),
        }
    }

    /// Whether a member responds, follows a leader of group 0 closely, and is reachable by its peers. Its replicas must
    /// make progress.
    fn keeps_up(&self, id: u64) -> bool {
        let is_current = |status: &StatusResponse| status.leader != 0 && self.lag(status) <= LAG_ENTRIES_MAX;
        self.status_of(id).is_some_and(|status| is_current(status) && !reports(status, ServerError::NoProgress))
            && self.node(id).is_none_or(|node| node.reachable)
    }

    /// Whether a member reports damage that concerns its replica of a group.
    pub(super) fn reports_damage_in(&self, id: u64, group: u32) -> bool {
        self.reports_damage(id) && self.node(id).is_none_or(|it| it.unusable.is_empty() || it.unusable.contains(&group))
    }

    fn reports_damage(&self, id: u64) -> bool {
        self.status_of(id).is_some_and(|status| reports(status, ServerError::DataDamaged))
    }

    pub(super) fn status_of(&self, id: u64) -> Option<&'a StatusResponse> {
        self.members.iter().find(|member| member.id == id)?.status
    }

    pub(super) fn node(&self, id: u64) -> Option<&'a Node> {
        self.placement?.nodes.iter().find(|node| node.id == id)
    }
}

fn voters_after_moves(partition: &PartitionPlacement) -> Vec<u64> {
    let running = || partition.moves.iter().filter(|one| one.running);
    let staying = partition.voters.iter().copied().filter(|id| running().all(|one| one.from != *id));
    staying.chain(running().map(|one| one.to).filter(|id| *id != 0 && !partition.voters.contains(id))).collect()
}

#[cfg(test)]
mod tests {
    use api::sinew::v1::node::Role;
    use api::sinew::v1::{ListNodesResponse, PartitionGrowth, PlacementSettings, ReplicaMove};

    use super::*;
    use crate::assessment::Observed;

    /// Nodes 1 to 6. Group 0 is on 1, 2, 3, and partition 1 on 3, 4, 5. The index of a status is the ID of its node.
    fn check(
        stopped: &[u64],
        change: impl Fn(&mut ListNodesResponse, &mut [Option<StatusResponse>]),
        expected: Option<Hazard<'_>>,
    ) {
        let role = |id| if id <= 3 { Role::Voter } else { Role::NonVoter };
        let mut placement = ListNodesResponse {
            settings: Some(PlacementSettings { managed: true, ..Default::default() }),
            nodes: (1..=6).map(|id| Node { id, reachable: true, role: role(id).into(), ..Node::default() }).collect(),
            partitions: vec![PartitionPlacement { number: 1, voters: vec![3, 4, 5], leader: 3, ..Default::default() }],
            ..Default::default()
        };
        let status = StatusResponse { leader: 1, raft_index: 5000, raft_applied_index: 5000, ..Default::default() };
        let mut statuses = vec![Some(status); 7];
        change(&mut placement, &mut statuses);
        let members = (1..=6).map(|id| Observed { id, is_learner: false, status: statuses[id as usize].as_ref() });
        let assessment = Assessment {
            members: members.collect(),
            placement: Some(&placement),
            read_failure: None,
            is_fenced: false,
        };
        assert_eq!(assessment.hazard_of_stopping(stopped), expected);
    }

    fn loses(group: u32, impaired: &[u64]) -> Option<Hazard<'static>> {
        Some(Hazard::LosesMajority { groups: vec![group], impaired: impaired.to_vec() })
    }

    #[test]
    fn nodes_can_stop_together_if_they_share_no_group() {
        check(&[1, 4, 6], |_, _| {}, None);
        check(&[1, 2], |_, _| {}, loses(0, &[]));
        check(&[4, 5], |_, _| {}, loses(1, &[]));
    }

    #[test]
    fn a_voter_that_is_down_cut_off_or_behind_does_not_count() {
        check(&[4], |_, statuses| statuses[5] = None, loses(1, &[5]));
        check(&[5], |_, statuses| statuses[5] = None, None);
        check(&[4], |placement, _| placement.nodes[4].reachable = false, loses(1, &[5]));
        check(&[4], |placement, _| placement.partitions[0].lagging = vec![5], loses(1, &[5]));
        check(&[1], |_, statuses| statuses[2].iter_mut().for_each(|it| it.leader = 0), loses(0, &[2]));
        check(&[1], |_, statuses| statuses[2].iter_mut().for_each(|it| it.raft_applied_index = 9), loses(0, &[2]));
    }

    #[test]
    fn only_a_usable_replica_counts() {
        check(&[4], |placement, _| placement.nodes[2].unusable = vec![1], loses(1, &[3]));
        check(&[1], |placement, _| placement.nodes[2].unusable = vec![1], None);
        check(&[1], |placement, _| placement.nodes[2].unusable = vec![0], loses(0, &[3]));
    }

    #[test]
    fn changes_in_progress_and_missing_information_are_hazards() {
        let running = ReplicaMove { partition: 1, from: 5, to: 6, running: true, ..Default::default() };
        check(&[4, 6], |placement, _| placement.partitions[0].moves.push(running), loses(1, &[]));
        check(&[1], |placement, _| placement.partitions[0].leader = 0, Some(Hazard::NoLeader(1)));
        let missing = |status: &mut StatusResponse| status.errors.push("a replica is missing in 1 of 1".to_owned());
        check(&[1], |_, statuses| statuses[3].iter_mut().for_each(missing), Some(Hazard::UnknownReplicas));
        let growth = || Some(PartitionGrowth { running: true, ..Default::default() });
        check(&[1], |placement, _| placement.growth = growth(), None);
        check(&[1, 4], |placement, _| placement.growth = growth(), Some(Hazard::Replacing));
    }
}
