//! Notices that a cluster has a new history, in which a revision may mean something else: it was restored, recovered or
//! founded again, or its disks were reverted.
//!
//! Invariant: whatever keeps a revision also keeps its [`Epoch`], and is invalid in a later one. A connection reads the
//! history ID before its first call that needs a leader; see `retry`.

use api::ErrorCode;
use api::sinew::v1::ReplicationStatusRequest;
use tokio::sync::watch;
use tonic::Status;

use super::server_error::{COMPACTED, is_transient};
use super::{RECEIVE_BYTES_DEFAULT, Session};

/// The revision of an empty store.
const FIRST_REVISION: i64 = 1;
const CAUSE: &str = "the cluster has a new history, as after a restore";

/// The number of new histories that a client has noticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Epoch(pub u64);

/// What a call needs of the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dependency {
    /// Its revisions belong to this epoch.
    Revisions(Epoch),
    /// Its lock was acquired in this epoch. The fence does not suffice, since a restore can bring back the keys of
    /// several successive holders.
    Lock(Epoch),
}

/// What a client knows of the history. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct History(watch::Sender<Known>);

/// The knowledge at one moment. Pure.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Known {
    epoch: Epoch,
    ids: Ids,
    /// The highest revision in a response.
    received: i64,
    /// The highest revision from the application, which proves nothing about the cluster.
    required: i64,
    /// Whether responses may come from both a source and its standby. Either may be behind the other, so a lower
    /// revision then proves nothing.
    has_two_clusters: bool,
}

/// The history IDs of a cluster and, if it is or was a standby, of its source; 0 for none.
#[derive(Debug, Clone, Copy, Default)]
struct Ids {
    own: u64,
    source: u64,
}

impl History {
    pub(crate) fn known(&self) -> Known {
        *self.0.borrow()
    }

    /// A history that starts with the same knowledge, and does not share it.
    pub(super) fn copied(&self) -> Self {
        Self(watch::Sender::new(self.known()))
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.known().epoch
    }

    /// Waits until a later epoch has begun.
    pub(crate) async fn ended(&self, epoch: Epoch) {
        self.0.subscribe().wait_for(|known| known.epoch != epoch).await.expect("`self` is a sender");
    }

    /// Fails if the epoch has ended, with the status of a compacted revision or a lost lock.
    pub(crate) fn check(&self, dependency: Dependency) -> Result<(), Status> {
        match dependency {
            Dependency::Revisions(epoch) | Dependency::Lock(epoch) if epoch == self.epoch() => Ok(()),
            Dependency::Revisions(_) => Err(outdated()),
            Dependency::Lock(_) => {
                let mut status = Status::failed_precondition(format!("the lock is lost: {CAUSE}; acquire it again"));
                ErrorCode::FenceLost.attach(&mut status);
                Err(status)
            }
        }
    }

    pub(crate) fn session_revision(&self) -> i64 {
        let known = self.known();
        known.received.max(known.required).max(FIRST_REVISION)
    }

    pub(crate) fn require(&self, revision: i64) {
        self.update(|known| known.required = known.required.max(revision));
    }

    pub(crate) fn on_received(&self, revision: i64) {
        self.update(|known| known.received = known.received.max(revision));
    }

    /// Takes the revision of a linearizable read or a put, and what was known before it was sent.
    pub(crate) fn on_current(&self, before: Known, revision: i64) {
        self.update(|known| known.on_current(before, revision));
    }

    /// Ends an epoch whose data the cluster contradicts.
    pub(crate) fn end(&self, epoch: Epoch) {
        self.update(|known| known.end(epoch));
    }

    /// Notifies only of a new epoch.
    fn update(&self, change: impl FnOnce(&mut Known)) {
        let has_ended = self.0.send_if_modified(|known| {
            let epoch = known.epoch;
            change(known);
            known.epoch != epoch
        });
        if has_ended {
            tracing::warn!("{CAUSE}: watches end, caches reload, and leases and locks are lost");
        }
    }
}

impl Known {
    /// `is_paired` means that the cluster is a standby, or is fenced for one.
    fn on_ids(&mut self, before: Self, ids: Ids, is_paired: bool) {
        // A concurrent response with the first ID of the cluster may have overtaken this one.
        if ids.own == 0 && before.ids.own != self.ids.own {
            return;
        }
        // An upgraded cluster gets its first ID, and a standby continues the revisions of its source.
        let continues = [0, ids.own, ids.source].contains(&self.ids.own);
        let is_source = ids.own != 0 && ids.own == self.ids.source;
        if !continues && !is_source {
            self.end(self.epoch);
        } else if self.ids.own != 0 && self.ids.own != ids.own {
            self.has_two_clusters = true;
        }
        self.has_two_clusters |= is_paired;
        self.ids = ids;
    }

    fn on_current(&mut self, before: Self, revision: i64) {
        if !self.has_two_clusters && (FIRST_REVISION..before.received).contains(&revision) {
            self.end(before.epoch);
        }
        self.received = self.received.max(revision);
    }

    fn end(&mut self, epoch: Epoch) {
        if epoch == self.epoch {
            *self = Self { epoch: Epoch(epoch.0 + 1), ids: self.ids, ..Self::default() };
        }
    }
}

impl Session {
    /// Compares the history ID of the cluster with the known one.
    pub(crate) async fn read_history(&self) -> Result<(), Status> {
        let before = self.connector.history.known();
        match self.call(ReplicationStatusRequest { linearizable: true }, RECEIVE_BYTES_DEFAULT).await {
            Ok(response) => {
                let ids = Ids { own: response.history_id, source: response.source_history_id };
                let is_paired = response.standby.is_some() || response.fenced_for != 0;
                self.connector.history.update(|known| known.on_ids(before, ids, is_paired));
            }
            Err(status) if is_transient(&status) || self.token.is_rejected_by(&status) => return Err(status),
            // etcd has no ID, and an anonymous reader of an edge may not read it.
            Err(status) => tracing::debug!(%status, "cannot read the history ID"),
        }
        Ok(())
    }
}

/// The status for a revision of an earlier epoch.
pub(crate) fn outdated() -> Status {
    Status::out_of_range(format!("{COMPACTED}: {CAUSE}; read the keys again"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The epoch after these reports of a cluster's own ID and that of its source.
    fn check(reports: &[(u64, u64)]) -> u64 {
        let mut known = Known::default();
        for &(own, source) in reports {
            known.on_ids(known, Ids { own, source }, false);
        }
        known.epoch.0
    }

    #[test]
    fn another_id_is_a_new_history_unless_it_follows_an_upgrade_or_a_switch() {
        assert_eq!(check(&[(0, 0), (7, 0), (7, 0)]), 0);
        assert_eq!(check(&[(7, 0), (8, 7), (7, 0)]), 0);
        assert_eq!(check(&[(7, 0), (8, 0), (9, 0)]), 2);
        assert_eq!(check(&[(8, 7), (9, 7)]), 1);
        assert_eq!(check(&[(7, 0), (0, 0), (8, 0)]), 1, "a restored cluster may get its ID later");
    }

    #[test]
    fn a_standby_may_be_behind_its_source() {
        let mut known = Known { ids: Ids { own: 7, source: 0 }, received: 50, ..Known::default() };
        let before = known;
        known.on_ids(before, Ids { own: 8, source: 7 }, false);
        known.on_current(before, 40);
        // Another connection is still at the source.
        known.on_current(known, 60);
        known.on_current(known, 41);
        assert_eq!((known.epoch, known.received), (Epoch(0), 60));
    }

    #[test]
    fn a_standby_may_be_behind_a_source_without_an_id() {
        let mut known = Known { received: 50, ..Known::default() };
        known.on_ids(known, Ids { own: 8, source: 0 }, true);
        known.on_current(known, 40);
        assert_eq!((known.epoch, known.received), (Epoch(0), 50));
    }

    #[test]
    fn a_late_response_without_an_id_is_ignored() {
        let mut known = Known { ids: Ids { own: 7, source: 0 }, ..Known::default() };
        known.on_ids(Known::default(), Ids::default(), false);
        assert_eq!((known.epoch, known.ids.own), (Epoch(0), 7));
    }

    #[test]
    fn only_a_revision_that_was_received_before_a_read_can_go_back() {
        let history = History::default();
        history.require(90);
        let early = history.known();
        history.on_received(50);
        history.on_current(early, 40);
        assert_eq!((history.epoch(), history.session_revision()), (Epoch(0), 90));
        let late = history.known();
        history.on_current(late, 3);
        history.on_current(late, 4);
        assert_eq!((history.epoch(), history.session_revision()), (Epoch(1), 4));
    }
}
