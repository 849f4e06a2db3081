//! The node's part in the cluster level: members announce the level they understand, and the leader raises the cluster.
//!
//! Invariant: a level is proposed only when every member of the group, learners included, announced in the last few
//! seconds that it understands it. So a member that is down keeps the level where it is: it may come back as the old
//! release. See [`ClusterVersion`].

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{ClusterVersion, GroupId, Instant, NodeId};
use mvcc::Command;

use crate::group::Group;
use crate::node::Node;
use crate::protocol::effect::Effect;
use crate::protocol::wire::PeerMessage;

/// For how long a statement counts. Members repeat theirs about once a second while the cluster is below their level.
const STATEMENT_COUNTS_FOR: Duration = Duration::from_secs(3);
/// A member must have said it again after this time, on a connection that stood all the while. What a process said
/// that has ended since may still arrive, and the next one may be an older release.
const REPEATED_AFTER: Duration = Duration::from_millis(500);

/// What the other members say that they understand.
#[derive(Debug, Default)]
pub(crate) struct Statements(BTreeMap<NodeId, Statement>);

#[derive(Clone, Copy, Debug)]
struct Statement {
    level: ClusterVersion,
    first: Instant,
    last: Instant,
}

impl Statements {
    fn said(&mut self, now: Instant, from: NodeId, level: ClusterVersion) {
        let statement = self.0.entry(from).or_insert(Statement { level, first: now, last: now });
        *statement = Statement { level: level.min(statement.level), last: now, ..*statement };
    }

    /// The connection to the member is lost: it announces its level again when it reconnects.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// What the member understands, if it counts.
    fn of(&self, now: Instant, node: NodeId) -> Option<ClusterVersion> {
        let Statement { level, first, last } = *self.0.get(&node)?;
        (now.since(last) < STATEMENT_COUNTS_FOR && last.since(first) >= REPEATED_AFTER).then_some(level)
    }
}

impl Node {
    /// A connection stands. The first message on it says what this node understands.
    pub(crate) fn introduce(&mut self, to: NodeId) {
        // The first release says nothing.
        if self.config.level > ClusterVersion::FIRST {
            self.effects.push(Effect::Send(to, PeerMessage::Understands(self.config.level)));
        }
    }

    pub(crate) fn on_understands(&mut self, now: Instant, from: NodeId, level: ClusterVersion) {
        self.statements.said(now, from, level);
    }

    pub(crate) fn on_level_reached(&mut self, group: GroupId, level: ClusterVersion) {
        if let Some(group) = self.groups.get_mut(&group) {
            group.level = level;
        }
    }

    /// Repeats to the leaders what this node understands, where the cluster is below that.
    pub(crate) fn repeat_statement(&mut self) {
        let below = self.groups.values().filter(|group| group.level < self.config.level);
        let leaders = below.filter_map(|group| group.remote_leader(self.config.id));
        for leader in leaders.filter(|leader| self.connected.contains_key(leader)).collect::<Vec<_>>() {
            self.introduce(leader);
        }
    }

    /// Raises the groups that this node leads as far as all their members understand.
    pub(crate) fn raise_levels(&mut self, now: Instant) {
        let (me, statements) = (self.config.id, &self.statements);
        for id in &self.awake.groups {
            let group = self.groups.get_mut(id).expect("a group of this node");
            if group.level >= self.config.level || group.leading().is_none() || group.is_raising() {
                continue;
            }
            let membership = group.replica.membership();
            // Whoever is being removed still gets what is appended.
            if membership.index > group.applied {
                continue;
            }
            let others = membership.nodes.values().filter(|node| **node != me);
            let silent = if planted(Defect::SilentMembersAgree) { self.config.level } else { ClusterVersion::FIRST };
            let understood = others
                .map(|node| statements.of(now, *node).unwrap_or(silent))
                .fold(self.config.level, ClusterVersion::min);
            if understood > group.level {
                group.raising = group.propose(now, Command::ClusterVersion(understood).encode());
                self.dirty.insert(*id);
            }
        }
    }
}

impl Group {
    /// Whether a level is on its way through the log.
    fn is_raising(&self) -> bool {
        self.raising.is_some_and(|index| index > self.applied)
    }
}
