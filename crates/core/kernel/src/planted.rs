//! The bodies of the replica's planted defects. Each runs only while its defect is enabled.

use std::collections::BTreeSet;

use base::{Ballot, Index, ReplicaId};

use crate::entry::Position;
use crate::policy::Vote;
use crate::replica::{Replica, RoleState};

impl Replica {
    /// `PreVotesCount`: counts granted pre-votes as votes.
    pub(crate) fn count_pre_votes(&mut self, granted: BTreeSet<ReplicaId>) {
        let own = self.id();
        let last = Position::default();
        let nothing = Vote { accepted: Ballot::ZERO, last, suffix_from: Index(1), suffix: Vec::new() };
        if let RoleState::Candidate(candidacy) = &mut self.role {
            candidacy.votes.extend(granted.into_iter().filter(|voter| *voter != own).map(|v| (v, nothing.clone())));
        }
    }

    /// `EpochApart`: persists the leader's epoch before the history that it describes.
    pub(crate) fn record_epoch_early(&mut self, ballot: Ballot) {
        self.accepted = ballot;
        self.record_hard();
    }

    /// `TruncateMatching`: truncates the uncommitted entries after an append, although none conflicts with it.
    pub(crate) fn truncate_matching(&mut self, matched: Index) {
        let from = matched.next();
        if from > self.commit && from <= self.log.last() {
            self.cut_log(from);
        }
    }

    /// `RemovedCounts`: a leader that is being removed counts its own log for the first voter that stays.
    pub(crate) fn stands_in_for(&self, replica: ReplicaId) -> bool {
        let voters = &self.timeline.effective().voters;
        voters.first() == Some(&replica) && !voters.contains(&self.id())
    }
}
