//! The messages between the holders of a partition and the other nodes, under a placement table: dispatches them, and
//! reports the partitions that this node leads. `group::leader_hints` keeps the reports of others.
//!
//! Invariant: a turn sends each peer at most one report and one request for a report, whatever the number of
//! partitions.

use std::collections::BTreeSet;

use base::{Ballot, GroupId, NodeId, Revision};

use super::Partitioned;
use crate::protocol::{HolderMessage, PeerMessage};
use crate::turn::Turn;

/// The peers that get a report at the end of the turn.
#[derive(Debug, Default)]
pub(crate) struct Reports(BTreeSet<NodeId>);

impl Reports {
    pub(crate) fn owe(&mut self, node: NodeId) {
        self.0.insert(node);
    }

    /// The status of a group has changed. A new leader of a partition reports to all peers.
    pub(super) fn on_status_changed(&mut self, turn: &Turn, id: GroupId) {
        if id != GroupId::META && turn.groups.get(id).is_some_and(|group| group.leading().is_some()) {
            self.0.extend(turn.peers.connected());
        }
    }

    /// Sends the reports that are owed, and requests others if the search is due for a round.
    pub(super) fn send(&mut self, turn: &mut Turn, newest: Revision) {
        let owed = std::mem::take(&mut self.0);
        if turn.placement.is_none() {
            return;
        }
        for peer in turn.hints.take_due_round(turn.now, turn.peers.heartbeat_interval, turn.peers.connected()) {
            turn.send(peer, PeerMessage::Holder(HolderMessage::FindLeaders));
        }
        if owed.is_empty() {
            return;
        }
        // A leader is listed only after its epoch start is applied, because it ignores transactions until then.
        let led = turn.groups.partitions().filter_map(|group| Some((group.id, group.leading()?.round)));
        let led: Vec<_> = led.collect();
        for peer in owed.into_iter().filter(|_| !led.is_empty()) {
            turn.send(peer, PeerMessage::Holder(HolderMessage::Leaders { newest, led: led.clone() }));
        }
    }
}

impl Partitioned {
    pub(crate) fn on_holder_message(&mut self, turn: &mut Turn, from: NodeId, message: HolderMessage) {
        match message {
            HolderMessage::FindLeaders => self.reports.owe(from),
            HolderMessage::Leaders { newest, led } => self.on_leaders(turn, from, newest, &led),
            HolderMessage::QueryFinished { group, txns } => self.transactions.report_finished(turn, from, group, &txns),
            HolderMessage::Finished { group, finished, unfinished } => {
                self.transactions.on_finished(turn, group, &finished, &unfinished);
            }
            HolderMessage::Abandoned(id) => self.transactions.on_abandoned(turn.now, id),
            HolderMessage::Declined(id) => self.transactions.on_declined(turn, id),
            HolderMessage::QueryEnded { group, copies } => self.lease_copies.on_query(turn.now, from, group, copies),
            HolderMessage::Ended { group, copies } => self.lease_copies.on_ended(group, &copies),
        }
    }

    fn on_leaders(&mut self, turn: &mut Turn, from: NodeId, newest: Revision, led: &[(GroupId, u64)]) {
        let mut has_new_leader = false;
        for (group, round) in led {
            // The hint of a partition that this node holds is needed as soon as its replica is demoted.
            let is_listed = turn.config.topology.rows.contains_key(group);
            let is_new = is_listed && turn.hints.on_report(turn.now, *group, Ballot::new(*round, from));
            has_new_leader |= is_new && turn.is_absent(*group);
        }
        self.transactions.on_leaders(newest);
        if has_new_leader {
            self.transactions.resend();
            self.lease_copies.resend();
        }
    }
}
