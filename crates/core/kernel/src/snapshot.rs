//! Compaction of the log's head, and installation of snapshots that replace compacted entries.
//!
//! Invariant: a snapshot never moves the applied state backwards, and never drops log entries that connect to it.

use base::planted::{Defect, planted};
use base::{Ballot, Index, Instant};

use crate::entry::Mark;
use crate::log::Log;
use crate::message::Body;
use crate::policy::History;
use crate::ready::Record;
use crate::replica::Replica;

impl Replica {
    /// Whether a snapshot at `mark` is ahead of this replica, or repairs it. The host checks before it starts receiving
    /// one, and again just before installing it, since the log may have overtaken it.
    #[must_use]
    pub fn wants_snapshot(&self, mark: &Mark) -> bool {
        let is_repair = self.is_repaired_by(mark.position.index);
        let is_news = mark.position.index > self.commit || is_repair || planted(Defect::SnapshotRollback);
        self.removed.is_none() && is_news && mark.membership.is_sound()
    }

    /// The host starts to receive a snapshot. A replica without any log record writes one, because a state machine
    /// without a log looks like a lost log after a crash. The installation must wait for [`Self::may_install`].
    pub fn snapshot_offered(&mut self) {
        if self.promised == Ballot::ZERO {
            self.record_hard();
        }
    }

    /// Whether the log has a durable record, in a later turn than that of [`Self::snapshot_offered`].
    #[must_use]
    pub fn may_install(&self) -> bool {
        self.durable.promised() != Ballot::ZERO || !self.is_writing()
    }

    /// The host starts or aborts the installation of a snapshot. Until [`Self::snapshot_installed`], no entries are
    /// handed out, since neither may run ahead of the other. Votes, acknowledgements and everything else continue.
    pub fn snapshot_installing(&mut self, installing: bool) {
        self.installing = installing;
    }

    /// The host has durably replaced the state machine by a snapshot that came from the leader of ballot `leader`, and
    /// stored [`mark`](Self::mark_to_install) with it. Entries after it stay if they connect.
    ///
    /// After a [replay](Self::replay_after), `mark` is still that of the snapshot. The replayed entries may be those of
    /// a later leader, so the sender must not count them as its own.
    pub fn snapshot_installed(&mut self, now: Instant, leader: Ballot, mark: Mark) {
        self.advance(now);
        self.installing = false;
        self.is_damaged = false;
        let mut position = mark.position;
        if planted(Defect::ReplayAcknowledged) && position.index < self.timeline.mark().position.index {
            position = self.timeline.mark().position;
        }
        let is_repair = std::mem::take(&mut self.lacks_state);
        if is_repair && self.is_leader() {
            self.step_down();
        }
        if is_repair || position.index > self.timeline.mark().position.index {
            self.restart_log_at(leader, mark);
        }
        let sender = self.timeline.all().find_map(|membership| {
            membership.nodes.iter().find(|(_, node)| **node == leader.node).map(|(replica, _)| *replica)
        });
        let sender = self.leader.filter(|_| self.promised == leader).or(sender);
        if let Some(to) = sender.filter(|to| *to != self.id()) {
            self.send_when_durable(to, leader, Body::SnapshotInstalled { position });
        }
    }

    fn restart_log_at(&mut self, leader: Ballot, mark: Mark) {
        let position = mark.position;
        let keep_suffix = self.config.protocol.history(self.log.stamp(position.index), position.stamp)
            != History::Other
            && !planted(Defect::SnapshotRollback);
        let newest = leader.max(position.stamp).max(mark.max_origin);
        if newest > self.promised {
            self.become_follower(newest, None);
        } else if !keep_suffix {
            // Only a replica that never led can lack what is committed, but its log is about to be replaced.
            self.become_follower(self.promised, self.leader.filter(|leader| *leader != self.id()));
        }
        self.seal();
        let before = self.timeline.at(self.commit).clone();
        self.commit = self.commit.max(position.index);
        self.staged = None;
        self.applying.clear();
        self.applying_bytes = 0;
        if keep_suffix {
            self.log.apply_to(position.index);
            self.log.rebase(position);
        } else {
            self.log = Log::new(position);
            self.durable.restarted(position.index);
        }
        self.record(Record::Compact { base: position, keep_suffix });
        self.timeline = crate::membership::Timeline::new(mark, self.log.iter_from(position.index.next()));
        self.sync_peers();
        self.notice_removal(&before);
    }

    /// Compacts the log up to `to`, which the host has stored durably. Returns false and does nothing if `to` is not
    /// applied yet. Entries that are not yet durable are always kept.
    pub fn compact(&mut self, to: Index) -> bool {
        if to > self.log.applied() {
            return false;
        }
        let to = to.min(self.log.persisted());
        if to > self.log.base().index {
            self.log.compact(to);
            self.record(Record::Compact { base: self.log.base(), keep_suffix: true });
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use base::{Ballot, GroupId, Instant, Lsn, NodeId, ReplicaId, Synced};

    use crate::{Config, Protocol, Record, Recovered, Replica};

    #[test]
    fn an_empty_replica_installs_a_snapshot_only_after_its_first_record_is_durable() {
        let config = Config {
            group: GroupId(1),
            node: NodeId(1),
            replica: ReplicaId(7),
            protocol: Protocol::Raft,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            seed: 1,
            leader_priority: 0,
        };
        let mut replica = Replica::new(config, Recovered::default(), Instant(0)).unwrap();
        replica.snapshot_offered();
        assert_matches!(replica.ready(Lsn(1)).records[..], [Record::HardState { promised: Ballot::ZERO, .. }]);
        assert!(!replica.may_install());
        replica.persisted(Instant(0), Synced::attest(Lsn(1)));
        assert!(replica.may_install());
    }
}
