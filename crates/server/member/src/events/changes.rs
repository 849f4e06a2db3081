//! The events between two observations, causes before their consequences.
//!
//! Invariant: partitions to which the same thing has happened share one event, so the loss of a node takes a few.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, NodeId};
use mvcc::{AlarmKind, JournalEntry};
use placement::admin::Cluster;

use super::observation::{Facts, Observation, Partition, Stage, size};
use super::{entry, warning};

/// An event names this many partitions or nodes, and counts the rest.
const NAMED_MAX: usize = 12;

/// Two observations.
pub(crate) struct Changes<'a> {
    pub(crate) before: &'a Observation,
    pub(crate) after: &'a Observation,
    /// Those of `after`.
    pub(crate) facts: &'a Facts,
    /// The cluster at `before`, if this member has seen it.
    pub(crate) earlier: Option<&'a Cluster>,
    /// When this member became the leader.
    pub(crate) elected_ms: u64,
    pub(crate) now_ms: u64,
}

impl Changes<'_> {
    pub(crate) fn entries(&self) -> Vec<JournalEntry> {
        let mut entries = Vec::new();
        if self.before.nodes.is_empty() {
            let nodes = self.names(self.after.nodes.keys());
            let reason = format!("the nodes are {nodes}; the cluster was created, restored or upgraded from 0.3");
            entries.push(entry(self.now_ms, "node", "the list of events begins", &reason));
        } else {
            entries.extend(self.of_nodes());
            entries.extend(self.of_election());
            entries.extend(self.of_replacement());
            entries.extend(self.of_partitions());
        }
        entries.extend(self.of_conditions());
        entries
    }

    fn name(&self, id: NodeId) -> String {
        if self.after.nodes.contains_key(&id) { self.after.name(id) } else { self.before.name(id) }
    }

    fn names<'n>(&self, ids: impl Iterator<Item = &'n NodeId>) -> String {
        let mut names: Vec<_> = ids.map(|id| self.name(*id)).collect();
        names.sort();
        abridged(names.into_iter())
    }

    fn of_nodes(&self) -> Vec<JournalEntry> {
        let (mut entries, now) = (Vec::new(), self.now_ms);
        for (id, node) in &self.after.nodes {
            let (name, known) = (&node.name, self.before.nodes.get(id));
            match (known.is_some_and(|known| known.is_silent), node.is_silent) {
                (false, true) => {
                    let since = self.facts.silent.get(id).copied().unwrap_or(now);
                    let reason =
                        format!("it does not respond to {}: it is down or cut off", self.name(self.after.leader.0));
                    entries.push(warning(since, "node", &format!("{name} fell silent"), &reason));
                }
                (true, false) => entries.push(entry(now, "node", &format!("{name} responds again"), "")),
                (false, false) | (true, true) => {}
            }
            let (text, reason) = match (known.map(|known| known.stage), node.stage) {
                (Some(before), after) if before == after => continue,
                (_, Stage::Joining) => ("is joining", "it was admitted, and is catching up"),
                (None | Some(Stage::Joining), Stage::Serving) => ("joined", "it has caught up"),
                (Some(Stage::Learner), Stage::Serving) => ("was promoted", "it has caught up"),
                (Some(Stage::Dead), Stage::Serving) => ("serves again", "it has returned"),
                (Some(_), Stage::Serving) => ("serves again", "its drain was cancelled"),
                (_, Stage::Learner) => ("is a learner", "it was added, and does not vote yet"),
                (_, Stage::Draining) => ("is being drained", "`sinew node drain`"),
                (_, Stage::Drained) => ("is drained", "it has no replica and no vote left"),
                (_, Stage::Leaving) => ("is leaving", "an operator has removed it"),
                (_, Stage::Dead) => {
                    ("counts as dead", "it was silent for the grace period, so its replicas are rebuilt")
                }
            };
            let is_warning = node.stage == Stage::Dead;
            entries.push(JournalEntry { is_warning, ..entry(now, "node", &format!("{name} {text}"), reason) });
        }
        let gone = self.before.nodes.iter().filter(|(id, _)| !self.after.nodes.contains_key(id));
        entries.extend(gone.map(|(id, node)| {
            entry(
                now,
                "node",
                &format!("{} left", node.name),
                &format!("an operator has removed it; its ID was {:x}", id.0),
            )
        }));
        entries
    }

    fn of_election(&self) -> Option<JournalEntry> {
        let ((previous, _), (leader, term)) = (self.before.leader, self.after.leader);
        let reason = match previous == leader {
            true => "it had restarted, or lost contact with a majority".to_owned(),
            false => self.why_replaced(previous, None),
        };
        let text = format!("{} was elected to lead the cluster, in term {term}", self.name(leader));
        (self.before.leader != self.after.leader).then(|| entry(self.elected_ms, "election", &text, &reason))
    }

    /// `intent` is why the cluster wanted another leader, if it did.
    fn why_replaced(&self, leader: NodeId, intent: Option<&str>) -> String {
        let name = self.name(leader);
        match (self.after.nodes.get(&leader).map(|node| node.stage), self.facts.cluster.reports.get(&leader)) {
            (None | Some(Stage::Draining | Stage::Drained | Stage::Leaving), _) => {
                format!("{name} is drained or removed")
            }
            (_, None) => format!("{name} did not respond"),
            (_, Some(report)) if !report.is_healthy => format!("{name} is stopping, or out of space"),
            (_, Some(_)) => {
                intent.map_or_else(|| format!("{name} handed over, or was briefly unreachable"), Into::into)
            }
        }
    }

    /// The split or merge, or all of them if several have finished since the last observation.
    fn of_replacement(&self) -> Option<JournalEntry> {
        let only_in = |one: &Observation, other: &Observation| -> Vec<GroupId> {
            one.partitions.keys().filter(|group| !other.partitions.contains_key(group)).copied().collect()
        };
        let (sources, targets) = (only_in(self.before, self.after), only_in(self.after, self.before));
        let kind = if sources.len() > targets.len() { "merge" } else { "split" };
        let into = partitions(targets.iter().copied());
        let text = match (&sources[..], kind) {
            _ if targets.is_empty() => return None,
            ([], _) => format!("the only partition was split into {into}"),
            ([_], _) => format!("{} was split into {into}", partitions(sources.iter().copied())),
            (_, "merge") => format!("{} were merged into {into}", partitions(sources.iter().copied())),
            _ => format!("{} were split into {into}", partitions(sources.iter().copied())),
        };
        let reason = match (self.facts.cluster.topology.auto, self.earlier) {
            (None, _) => "an operator requested it".to_owned(),
            (Some(_), None) => "automatic splits and merges are on".to_owned(),
            (Some(_), Some(earlier)) => {
                let sources = if sources.is_empty() { vec![GroupId::META] } else { sources };
                let measures = || earlier.reports.values().filter_map(|report| report.measures.as_ref());
                let data =
                    |group| measures().filter_map(|it| it.data.get(group)).map(|it| it.amount).max().unwrap_or(0);
                let load = |group| measures().filter_map(|it| it.load.get(group)).map(|it| it.amount).sum::<u64>();
                let (bytes, rate) = (sources.iter().map(data).sum(), sources.iter().map(load).sum::<u64>());
                format!("automatic splits and merges are on; there were {} and {rate} requests per second", size(bytes))
            }
        };
        Some(entry(self.now_ms, kind, &text, &reason))
    }

    fn of_partitions(&self) -> Vec<JournalEntry> {
        let mut shared = Vec::<(JournalEntry, Vec<GroupId>)>::new();
        for (group, after) in &self.after.partitions {
            let Some(before) = self.before.partitions.get(group) else { continue };
            let events =
                [self.of_majority(before, after), self.of_move(before, after), self.of_leader(*group, before, after)];
            for event in events.into_iter().flatten() {
                match shared.iter_mut().find(|(known, _)| *known == event) {
                    Some((_, groups)) => groups.push(*group),
                    None => shared.push((event, vec![*group])),
                }
            }
        }
        let complete = |(event, groups): (JournalEntry, Vec<GroupId>)| JournalEntry {
            text: format!("{}: {}", partitions(groups.into_iter()), event.text),
            ..event
        };
        shared.into_iter().map(complete).collect()
    }

    fn of_majority(&self, before: &Partition, after: &Partition) -> Option<JournalEntry> {
        let silent = after.voters.iter().filter(|id| self.after.nodes.get(id).is_none_or(|node| node.is_silent));
        match (before.has_majority, after.has_majority) {
            (true, false) => {
                let reason = format!("no response from {}", self.names(silent));
                Some(warning(self.now_ms, "partition", "unavailable, without a majority", &reason))
            }
            (false, true) => Some(entry(self.now_ms, "partition", "available again", "")),
            (true, true) | (false, false) => None,
        }
    }

    fn of_move(&self, before: &Partition, after: &Partition) -> Option<JournalEntry> {
        let from: BTreeSet<_> = before.voters.difference(&after.voters).collect();
        let to: BTreeSet<_> = after.voters.difference(&before.voters).collect();
        let (sources, targets) = (self.names(from.iter().copied()), self.names(to.iter().copied()));
        let (text, otherwise) = match (from.is_empty(), to.is_empty()) {
            // The cluster has just become managed.
            _ if before.voters.is_empty() => return None,
            (true, true) => return None,
            (true, false) => (format!("a replica was added on {targets}"), "to reach the replication factor"),
            (false, true) => {
                (format!("the surplus replica on {sources} was removed"), "the others reach the replication factor")
            }
            (false, false) => (format!("a replica moved from {sources} to {targets}"), "to balance the nodes"),
        };
        let cause = from.iter().find_map(|id| match self.after.nodes.get(id).map(|node| node.stage) {
            None | Some(Stage::Leaving) => Some(format!("{} is being removed", self.name(**id))),
            Some(Stage::Draining | Stage::Drained) => Some(format!("{} is being drained", self.name(**id))),
            Some(Stage::Dead) => Some(format!("{} counts as dead", self.name(**id))),
            Some(Stage::Joining | Stage::Serving | Stage::Learner) => {
                let is_full = self.facts.alarms.iter().any(|it| it.member == **id && it.kind == AlarmKind::NoSpace);
                is_full.then(|| format!("{} is out of space", self.name(**id)))
            }
        });
        Some(entry(self.now_ms, "move", &text, cause.as_deref().unwrap_or(otherwise)))
    }

    fn of_leader(&self, group: GroupId, before: &Partition, after: &Partition) -> Option<JournalEntry> {
        let (previous, leader) = before.leader.zip(after.leader).filter(|(previous, leader)| previous != leader)?;
        let intent = match self.facts.cluster.topology.rows.get(&group) {
            Some(row) if !row.target.contains(&previous) => Some("the previous leader's replica is moved"),
            Some(row) if row.leader == leader => Some("it is the preferred leader, which spreads the load"),
            _ => None,
        };
        Some(entry(
            self.now_ms,
            "election",
            &format!("{} is the new leader", self.name(leader)),
            &self.why_replaced(previous, intent),
        ))
    }

    fn of_conditions(&self) -> impl Iterator<Item = JournalEntry> {
        let (before, after): (&BTreeMap<_, _>, _) = (&self.before.conditions, &self.after.conditions);
        let begun = after.iter().filter(|(id, it)| before.get(*id).is_none_or(|known| known.text != it.text));
        let ended = before.iter().filter(|(id, it)| !after.contains_key(*id) && !it.end.is_empty());
        let begun = begun.map(|(_, it)| JournalEntry {
            is_warning: it.is_warning,
            ..entry(self.now_ms, &it.kind, &it.text, &it.reason)
        });
        begun.chain(ended.map(|(_, it)| entry(self.now_ms, &it.kind, &it.end, "")))
    }
}

/// `partition 3`, or `partitions 3, 4`.
pub(super) fn partitions(groups: impl ExactSizeIterator<Item = GroupId>) -> String {
    let noun = if groups.len() == 1 { "partition" } else { "partitions" };
    format!("{noun} {}", abridged(groups.map(|group| group.0.to_string())))
}

pub(crate) fn abridged(items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.collect();
    match items.split_at_checked(NAMED_MAX) {
        Some((named, rest @ [_, ..])) => format!("{} and {} more", named.join(", "), rest.len()),
        _ => items.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use base::{ClusterVersion, Index, ReplicaId};
    use placement::{Intent, NodeRecord, Replica, Report, Row, Topology};

    use super::*;

    /// Nodes 1 to 4, and partitions 1 and 2 on the first three.
    fn facts() -> Facts {
        let (nodes, mut topology) = ([1, 2, 3, 4].map(NodeId), Topology::default());
        (topology.is_managed, topology.nodes) = (true, nodes.map(|id| (id, NodeRecord::default())).into());
        topology.rows = [1, 2].map(|group| (GroupId(group), row([1, 2, 3]))).into();
        let reports = nodes.map(|id| (id, Report { is_healthy: true, ..Report::default() })).into();
        Facts {
            quotas: Vec::new(),
            broken_links: Vec::new(),
            leader: (nodes[0], 1),
            version: ClusterVersion(4),
            cluster: Cluster { topology, members: Vec::new(), promoting: Default::default(), reports },
            names: nodes.map(|id| (id, format!("n{}", id.0))).into(),
            silent: BTreeMap::new(),
            partitions: vec![GroupId(1), GroupId(2)],
            alarms: Vec::new(),
            limits: Vec::new(),
            replication: Default::default(),
        }
    }

    fn row(nodes: [u64; 3]) -> Row {
        Row::new(Index(0), nodes.map(|id| Replica { id: ReplicaId(id), node: NodeId(id), is_voter: true }).into())
    }

    /// The events of a change, as `TIME TEXT (REASON)`. Observing it again must yield none.
    fn check(change: impl Fn(&mut Facts)) -> Vec<String> {
        let (before, mut facts) = (Observation::default().next(&facts()), facts());
        change(&mut facts);
        let after = before.next(&facts);
        assert_eq!(after.next(&facts), after);
        assert_eq!(base::codec::decode(base::codec::encode(&after), "observation"), Ok(after.clone()));
        let changes =
            Changes { before: &before, after: &after, facts: &facts, earlier: None, elected_ms: 8, now_ms: 9 };
        changes.entries().iter().map(|it| format!("{} {} ({})", it.unix_ms, it.text, it.reason)).collect()
    }

    #[test]
    fn lost_nodes_precede_their_consequences_and_partitions_share_an_event() {
        let events = check(|facts| {
            facts.leader = (NodeId(3), 2);
            facts.silent = [(NodeId(1), 5), (NodeId(2), 6)].into();
            facts.cluster.reports.retain(|id, _| id.0 > 2);
        });
        let expected = [
            "5 n1 fell silent (it does not respond to n3: it is down or cut off)",
            "6 n2 fell silent (it does not respond to n3: it is down or cut off)",
            "8 n3 was elected to lead the cluster, in term 2 (n1 did not respond)",
            "9 partitions 1, 2: unavailable, without a majority (no response from n1, n2)",
        ];
        assert_eq!(events, expected);
    }

    #[test]
    fn a_planned_change_of_leader_is_not_blamed_on_the_network() {
        let facts = facts();
        let reason = |previous, leader| {
            let [before, after] = [previous, leader].map(|id| {
                let mut observation = Observation::default().next(&facts);
                observation.partitions.values_mut().for_each(|partition| partition.leader = Some(NodeId(id)));
                observation
            });
            let changes =
                Changes { before: &before, after: &after, facts: &facts, earlier: None, elected_ms: 0, now_ms: 0 };
            changes.entries().remove(0).reason
        };
        assert_eq!(reason(2, 1), "it is the preferred leader, which spreads the load");
        assert_eq!(reason(4, 2), "the previous leader's replica is moved");
        assert_eq!(reason(1, 2), "n1 handed over, or was briefly unreachable");
    }

    #[test]
    fn moves_splits_merges_and_conditions_have_their_reasons() {
        let drain = check(|facts| {
            facts.cluster.topology.nodes.entry(NodeId(2)).or_default().intent = Intent::Drain;
            facts.cluster.topology.rows.insert(GroupId(2), row([1, 3, 4]));
        });
        assert_eq!(drain[1..], ["9 partition 2: a replica moved from n2 to n4 (n2 is being drained)"]);
        let split = check(|facts| facts.partitions = [1, 3, 4].map(GroupId).into());
        assert_eq!(split, ["9 partition 2 was split into partitions 3, 4 (an operator requested it)"]);
        let merge = check(|facts| facts.partitions = vec![GroupId(3)]);
        assert_eq!(merge, ["9 partitions 1, 2 were merged into partition 3 (an operator requested it)"]);
        let alarm = check(|facts| {
            facts.alarms = vec![mvcc::Alarm { member: NodeId(3), kind: AlarmKind::NoSpace }];
            facts.cluster.topology.rows.insert(GroupId(1), row([1, 2, 4]));
        });
        let moved = "9 partition 1: a replica moved from n3 to n4 (n3 is out of space)";
        assert_eq!(alarm, [moved, "9 n3 raised the alarm NOSPACE (its disk is nearly full)"]);
        assert_eq!(check(|_| ()), [""; 0]);
    }
}
