//! The invariants of a topology, and of a step from one to the next.

use std::collections::{BTreeMap, BTreeSet};

use super::{Row, Topology};

impl Topology {
    /// The first invariant that the step to `next` violates, if any. A topology that was invalid before proves nothing.
    #[must_use]
    pub fn violation_by(&self, next: &Self) -> Option<String> {
        if self.violation().is_some() {
            return None;
        }
        let keeps_given_up = self
            .nodes
            .iter()
            .filter(|(_, record)| record.is_given_up())
            .all(|(node, _)| next.nodes.get(node).is_none_or(super::NodeRecord::is_given_up));
        let keeps_live_rows = self.live_rows().all(|(group, _)| next.rows.contains_key(&group));
        let rules = [
            (next.version == self.version + 1, "the version must increase by one"),
            (next.is_managed || !self.is_managed, "a managed cluster must stay managed"),
            (next.next_replica >= self.next_replica, "replica IDs must not be reused"),
            (next.attempts >= self.attempts, "the numbers of attempts must not be reused"),
            (next.created.end >= self.created.end, "the numbers of groups must not be reused"),
            (next.epoch >= self.epoch, "the epoch must not go back"),
            (next.epoch > self.epoch || next.splits == self.splits, "only a switch may change the map"),
            (keeps_live_rows, "a live partition must keep its row"),
            (keeps_given_up, "a node that was given up must not return"),
        ];
        let of_row = |(group, row): (_, &Row)| Some(format!("{group}: {}", row.violation_by(next.rows.get(group)?)?));
        first_broken(&rules)
            .map(str::to_owned)
            .or_else(|| self.rows.iter().find_map(of_row))
            .or_else(|| next.violation())
    }

    fn violation(&self) -> Option<String> {
        self.rows.iter().find_map(|(group, row)| Some(format!("{group}: {}: {row:?}", row.violation()?)))
    }
}

impl Row {
    fn violation(&self) -> Option<&'static str> {
        let replicas: BTreeSet<_> = self.listed().map(|replica| (replica.node, replica.id)).collect();
        let by_node: BTreeMap<_, _> = replicas.iter().copied().collect();
        let ids: BTreeSet<_> = by_node.values().collect();
        let target: BTreeSet<_> = self.target.iter().collect();
        first_broken(&[
            (self.voters().next().is_some(), "the members must have a voter"),
            (self.order().is_none_or(|order| order.iter().any(|it| it.is_voter)), "an order must have a voter"),
            (by_node.len() == replicas.len(), "a node must not have two replicas"),
            (ids.len() == replicas.len(), "two nodes must not share a replica ID"),
            (!target.is_empty() && target.len() == self.target.len(), "the target must name distinct nodes"),
        ])
    }

    fn violation_by(&self, next: &Self) -> Option<&'static str> {
        let is_reported = next.index > self.index;
        let keeps_listed = self.listed().all(|replica| next.replica_on(replica.node) == Some(replica.id));
        first_broken(&[
            (next.index >= self.index, "the reported membership must not go back"),
            (is_reported || next.members == self.members, "only a report may change the members"),
            (is_reported || keeps_listed, "only a report may unlist a replica"),
            (is_reported || self.order.is_none() || next.order.is_some(), "an order must not be withdrawn"),
        ])
    }
}

fn first_broken(rules: &[(bool, &'static str)]) -> Option<&'static str> {
    rules.iter().find(|(holds, _)| !holds).map(|(_, rule)| *rule)
}

#[cfg(test)]
mod tests {
    use base::{GroupId, Index, NodeId, ReplicaId};

    use super::*;
    use crate::topology::Replica;

    const fn replica(id: u64, node: u64, is_voter: bool) -> Replica {
        Replica { id: ReplicaId(id), node: NodeId(node), is_voter }
    }

    /// The violation of a step that changes the only row, which has an open order.
    fn check(change: impl FnOnce(&mut Row)) -> Option<String> {
        let mut row = Row::new(Index(5), vec![replica(1, 1, true)]);
        row.give_order(vec![replica(1, 1, true), replica(9, 2, false)]);
        let topology = Topology { rows: [(GroupId(1), row)].into(), ..Topology::default() };
        let mut next = topology.next();
        change(next.rows.get_mut(&GroupId(1)).unwrap());
        topology.violation_by(&next)
    }

    #[test]
    fn planted_violations_are_found() {
        type Change = fn(&mut Row);
        assert_eq!(check(Row::cancel_order), None);
        let planted: [(Change, &str); 6] = [
            (|row| row.index = Index(4), "must not go back"),
            (|row| row.members[0].is_voter = false, "only a report may change"),
            (|row| row.order = None, "only a report may unlist"),
            (|row| row.possible.push(replica(8, 2, false)), "two replicas"),
            (|row| row.possible.push(replica(9, 3, false)), "share a replica ID"),
            (|row| row.target.clear(), "distinct nodes"),
        ];
        for (change, expected) in planted {
            let violation = check(change);
            assert!(violation.as_ref().is_some_and(|it| it.contains(expected)), "{expected}: {violation:?}");
        }
        assert!(Topology::default().violation_by(&Topology::default()).is_some());
    }

    #[test]
    fn reused_numbers_of_attempts_and_groups_are_found() {
        let topology = Topology { attempts: 2, created: 5..9, ..Topology::default() };
        assert_eq!(topology.violation_by(&topology.next()), None);
        for next in [Topology { attempts: 1, ..topology.next() }, Topology { created: 5..7, ..topology.next() }] {
            assert!(topology.violation_by(&next).is_some_and(|it| it.contains("must not be reused")), "{next:?}");
        }
    }
}
