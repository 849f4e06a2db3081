//! The state of the cluster as far as its changes are events.
//!
//! Invariant: an observation has no sizes or lags, which change by themselves, so an idle cluster logs nothing.

use std::collections::{BTreeMap, BTreeSet};

use api::sinew::v1::ReplicationStatusResponse;
use base::{ClusterVersion, GroupId, NodeId, codec};
use bytesize::ByteSize;
use mvcc::{Alarm, AlarmKind, Journal, Limit};
use placement::admin::{self, Cluster};
use placement::{Intent, NodeRecord, Report};

use super::LIMIT;
use crate::limits::Fill;

/// A member that uses this percentage of its quota has an alarm because of that, and not because of its disk.
const QUOTA_USED_PERCENT: u64 = 80;

/// The state of the cluster. Group 0 stores the last one, so a new leader continues where its predecessor stopped.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Observation {
    /// The leader of group 0, and its term.
    pub(crate) leader: (NodeId, u64),
    pub(crate) nodes: BTreeMap<NodeId, Node>,
    /// The names of removed nodes that still have a voter, which a recovery of its partition reports.
    pub(crate) removed: BTreeMap<NodeId, String>,
    /// The live partitions; empty if group 0 holds the keys.
    pub(crate) partitions: BTreeMap<GroupId, Partition>,
    /// Everything else that begins and ends, by an identifier.
    pub(crate) conditions: BTreeMap<String, Condition>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) stage: Stage,
    pub(crate) is_silent: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Joining,
    Serving,
    Learner,
    Draining,
    Drained,
    Leaving,
    Dead,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Partition {
    /// Empty unless the cluster is managed, because they are then those of group 0.
    pub(crate) voters: BTreeSet<NodeId>,
    /// The last leader that was seen.
    pub(crate) leader: Option<NodeId>,
    pub(crate) has_majority: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Condition {
    pub(crate) kind: String,
    pub(crate) is_warning: bool,
    /// The event when it begins, or when this text changes.
    pub(crate) text: String,
    pub(crate) reason: String,
    /// The event when it ends; none if this is empty.
    pub(crate) end: String,
}

codec!(struct Observation { leader, nodes, removed, partitions, conditions });
codec!(struct Node { name, stage, is_silent });
codec!(enum Stage { 1 => Joining, 2 => Serving, 3 => Learner, 4 => Draining, 5 => Drained, 6 => Leaving, 7 => Dead, });
codec!(struct Partition { voters, leader, has_majority });
codec!(struct Condition { kind, is_warning, text, reason, end });

/// What the leader of group 0 knows at one moment.
pub(crate) struct Facts {
    pub(crate) leader: (NodeId, u64),
    pub(crate) version: ClusterVersion,
    pub(crate) cluster: Cluster,
    pub(crate) names: BTreeMap<NodeId, String>,
    /// The nodes that have not responded for a while, and since when.
    pub(crate) silent: BTreeMap<NodeId, u64>,
    /// The pairs of nodes that respond to the leader, but cannot reach each other.
    pub(crate) broken_links: Vec<(NodeId, NodeId)>,
    pub(crate) partitions: Vec<GroupId>,
    pub(crate) alarms: Vec<Alarm>,
    /// The name and the description of each limit that applies.
    pub(crate) limits: Vec<(String, String)>,
    /// Each quota, with what it refuses if that is known.
    pub(crate) quotas: Vec<(Limit, Option<Fill>)>,
    pub(crate) replication: ReplicationStatusResponse,
}

impl Observation {
    /// The stored one. There is none at first, and one in the format of a later release begins the list again.
    pub(crate) fn of(journal: &Journal) -> Self {
        codec::decode(journal.observation.clone(), "observation").unwrap_or_default()
    }

    /// The observation after this one.
    pub(crate) fn next(&self, facts: &Facts) -> Self {
        let (cluster, mut next) = (&facts.cluster, Self { leader: facts.leader, ..Self::default() });
        let records = if cluster.topology.is_managed { cluster.topology.nodes.clone() } else { cluster.manage().nodes };
        for (id, record) in records {
            let name = facts.names.get(&id).filter(|name| !name.is_empty()).cloned().unwrap_or_else(|| self.name(id));
            // A new leader has not waited long enough yet to know that a node is silent.
            let was_silent = self.nodes.get(&id).is_some_and(|node| node.is_silent);
            let is_silent = facts.silent.contains_key(&id) || was_silent && !cluster.reports.contains_key(&id);
            next.nodes.insert(id, Node { name, stage: stage(cluster, id, &record), is_silent });
        }
        for &group in facts.partitions.iter().filter(|group| **group != GroupId::META) {
            let voters: BTreeSet<_> = cluster.topology.rows.get(&group).iter().flat_map(|row| row.voters()).collect();
            let live = voters.iter().filter(|id| next.nodes.get(id).is_some_and(|node| !node.is_silent)).count();
            let leader = leader_of(cluster, group).or_else(|| self.partitions.get(&group)?.leader);
            let has_majority = voters.is_empty() || 2 * live > voters.len();
            next.partitions.insert(group, Partition { voters, leader, has_majority });
        }
        let voters = cluster.topology.rows.values().flat_map(|row| row.voters());
        next.removed = voters.filter(|id| !next.nodes.contains_key(id)).map(|id| (id, self.name(id))).collect();
        next.add_links(facts);
        next.add_alarms(facts);
        next.add_settings(facts);
        for (limit, fill) in &facts.quotas {
            next.add_quota(limit, fill.unwrap_or_else(|| self.fill_of(limit)));
        }
        next.add_copies(&facts.replication);
        // A reason has figures of the moment at which its condition began.
        for (id, condition) in &mut next.conditions {
            if let Some(known) = self.conditions.get(id).filter(|known| known.text == condition.text) {
                condition.reason.clone_from(&known.reason);
            }
        }
        next
    }

    /// The name of a node, or else its ID.
    pub(crate) fn name(&self, id: NodeId) -> String {
        let name = self.nodes.get(&id).map(|node| &node.name).or_else(|| self.removed.get(&id));
        name.cloned().unwrap_or_else(|| format!("{:x}", id.0))
    }

    /// What a quota refused when its usage was last known.
    pub(crate) fn fill_of(&self, limit: &Limit) -> Fill {
        let is_recorded = |fill: &Fill| self.conditions.contains_key(&quota_id(limit, *fill));
        [Fill::Full, Fill::Exceeded].into_iter().find(is_recorded).unwrap_or(Fill::Below)
    }

    fn add_quota(&mut self, limit: &Limit, fill: Fill) {
        for (level, refused) in [(Fill::Exceeded, "new keys"), (Fill::Full, "larger values")] {
            if fill >= level {
                let [begins, ends] = ["refuses", "no longer refuses"].map(|it| format!("{it} {refused}"));
                let [text, end] = [begins, ends].map(|it| format!("the quota {} {it}", limit.name));
                self.add(quota_id(limit, level), (LIMIT, true), [text, String::new(), end]);
            }
        }
    }

    fn add(&mut self, id: String, (kind, is_warning): (&str, bool), [text, reason, end]: [String; 3]) {
        self.conditions.insert(id, Condition { kind: kind.to_owned(), is_warning, text, reason, end });
    }

    fn add_links(&mut self, facts: &Facts) {
        for (one, other) in &facts.broken_links {
            let mut names = [*one, *other].map(|id| self.name(id));
            names.sort();
            let link = format!("the link between {} and {}", names[0], names[1]);
            let reason = "both run, but they cannot reach each other".to_owned();
            let texts = [format!("{link} is broken"), reason, format!("{link} is no longer reported as broken")];
            self.add(format!("link {:x} {:x}", one.0, other.0), ("node", true), texts);
        }
    }

    fn add_alarms(&mut self, facts: &Facts) {
        for Alarm { member, kind } in &facts.alarms {
            let (name, report) = (self.name(*member), facts.cluster.reports.get(member));
            let (alarm, reason) = match kind {
                AlarmKind::NoSpace => ("NOSPACE", report.map_or_default(space_shortage)),
                AlarmKind::Corrupt => ("CORRUPT", "its data differs from that of the other members".to_owned()),
            };
            let texts = [
                format!("{name} raised the alarm {alarm}"),
                reason,
                format!("the alarm {alarm} of {name} was cleared"),
            ];
            self.add(format!("alarm {alarm} {}", member.0), ("alarm", true), texts);
        }
    }

    fn add_settings(&mut self, facts: &Facts) {
        let topology = &facts.cluster.topology;
        let mut add = |id: &str, kind, text: String, reason: &str, end: &str| {
            self.add(id.to_owned(), (kind, false), [text, reason.to_owned(), end.to_owned()]);
        };
        add("version", "upgrade", format!("the cluster has version {}", facts.version), "", "");
        if let Some(factor) = topology.factor {
            add("factor", "setting", format!("the replication factor is {factor}"), "", "");
        }
        if topology.is_paused {
            add("pause", "setting", "moves were paused".to_owned(), "`sinew node pause`", "moves were resumed");
        }
        if !topology.leader_zones.is_empty() {
            let zones = Vec::from_iter(topology.leader_zones.iter().map(String::as_str)).join(",");
            add("zones", "setting", format!("the leader zones are {zones}"), "", "the leader zones were cleared");
        }
        if topology.auto.is_some() {
            add("auto", "setting", "automatic splits and merges are on".to_owned(), "", "automatic splits are off");
        }
        for (name, description) in &facts.limits {
            let end = format!("the limit {name} was removed, or has expired");
            add(&format!("limit {name}"), LIMIT, format!("a limit was set: {description}"), "`sinew limit set`", &end);
        }
        if let Some(growth) = topology.growth.as_ref().filter(|growth| growth.failures > 0) {
            let kind = if growth.is_merge() { "merge" } else { "split" };
            let sources = super::changes::partitions(growth.sources().iter().map(|source| source.group()));
            let text = format!("attempt {} at the {kind} of {sources} failed", growth.failures);
            self.add("growth".to_owned(), (kind, true), [text, growth.last_error.clone(), String::new()]);
        }
    }

    fn add_copies(&mut self, status: &ReplicationStatusResponse) {
        for copy in status.backups.iter().chain(&status.standby) {
            let (kind, subject) = match &copy.archive[..] {
                "" => ("standby", "the import into this standby".to_owned()),
                archive => ("backup", format!("the backup to {archive}")),
            };
            let (text, end) = match (copy.problem.is_empty(), kind) {
                (true, "backup") => ("is current", "was forgotten"),
                (true, _) => ("is current", "was finished"),
                (false, "backup") => ("has fallen behind", "was forgotten"),
                (false, _) => ("has fallen behind", "was finished"),
            };
            if copy.revision > 0 || !copy.problem.is_empty() {
                let texts = [format!("{subject} {text}"), copy.problem.clone(), format!("{subject} {end}")];
                self.add(format!("copy {}", copy.archive), (kind, !copy.problem.is_empty()), texts);
            }
            if !copy.failure.is_empty() {
                let end = format!("{subject} no longer reports a failure");
                let texts = [format!("{subject} keeps failing"), copy.failure.clone(), end];
                self.add(format!("failure {}", copy.archive), (kind, true), texts);
            }
        }
        if status.fenced_for != 0 {
            let reason = format!("a switch to cluster {:x}", status.fenced_for);
            let texts = ["the cluster was fenced, and refuses writes".into(), reason, "the fence was lifted".into()];
            self.add("fence".to_owned(), ("standby", true), texts);
        }
    }
}

/// It includes the bounds, so a quota that is set again does not inherit the condition.
fn quota_id(limit: &Limit, fill: Fill) -> String {
    format!("quota {} {limit}", fill as u8)
}

fn stage(cluster: &Cluster, id: NodeId, record: &NodeRecord) -> Stage {
    match record.intent {
        Intent::Leave | Intent::Remove => Stage::Leaving,
        Intent::Drain if admin::is_drained(&cluster.topology, &cluster.members, id) => Stage::Drained,
        Intent::Drain => Stage::Draining,
        Intent::Serve | Intent::Learn if record.is_dead => Stage::Dead,
        Intent::Learn => Stage::Learner,
        Intent::Serve if record.has_started => Stage::Serving,
        Intent::Serve => Stage::Joining,
    }
}

/// A deposed leader may not know it yet, but its log ends in an older round.
fn leader_of(cluster: &Cluster, group: GroupId) -> Option<NodeId> {
    let replicas = cluster.reports.iter().flat_map(|(id, report)| report.replicas.iter().map(move |it| (*id, it)));
    let leading = replicas.filter(|(_, replica)| replica.partition == group && replica.leadership.is_some());
    leading.max_by_key(|(_, replica)| replica.last).map(|(id, _)| id)
}

fn space_shortage(report: &Report) -> String {
    match report.quota_bytes > 0 && report.used_bytes >= report.quota_bytes / 100 * QUOTA_USED_PERCENT {
        true => format!("it uses {} of its quota of {}", size(report.used_bytes), size(report.quota_bytes)),
        false => "its disk is nearly full".to_owned(),
    }
}

pub(super) fn size(bytes: u64) -> impl std::fmt::Display {
    ByteSize(bytes).display().si()
}
