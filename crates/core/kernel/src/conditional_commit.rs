//! Conditional commits: a follower that is a quorum with its leader commits entries without waiting for the leader.
//!
//! ```text
//!  leader     append ──► flush ──► "committed once you have it on disk"            commit ◄──┐
//!  follower      └─────► flush ──────────────► commit, and acknowledge as usual ─────────────┘
//! ```
//!
//! The leader makes every decision, and the conditional commit replaces the announcement of its commit index.
//!
//! Invariant: a follower commits only what the leader would commit on receiving its acknowledgement. So the leader's
//! commit index is not the highest in the group: whatever must include every committed entry uses
//! [`Replica::read_index`].

use base::planted::{Defect, planted};
use base::{Index, ReplicaId};

use crate::membership::Membership;
use crate::quorum::has_quorum;
use crate::replica::{Replica, RoleState};

impl Replica {
    /// Lets this replica send conditional commits while it leads. All members must understand them.
    pub const fn enable_conditional_commits(&mut self) {
        self.sends_conditional_commits = true;
    }

    /// Sets whether the host is about to propose more. A conditional commit then travels with that append.
    pub const fn set_expects_proposals(&mut self, expects_proposals: bool) {
        self.expects_proposals = expects_proposals;
    }

    /// No follower commits the entries that were proposed so far before this leader does.
    pub fn commit_at_leader_first(&mut self) {
        if let RoleState::Leader(leadership) = &mut self.role {
            leadership.unconditional = self.log.last();
        }
    }

    /// On a leader whose epoch start is committed: no replica has committed more in its ballot. Unlike the commit
    /// index, this entry may still be lost with the leadership.
    #[must_use]
    pub fn read_index(&self) -> Index {
        match &self.role {
            RoleState::Leader(leadership) if !planted(Defect::ReadAtLeaderCommit) => {
                self.commit.max(leadership.conditional_sent)
            }
            _ => self.commit,
        }
    }

    /// The last entry that a follower may commit once it has it on disk, if it [completes a quorum](completes_quorum).
    pub(crate) fn conditional_commit(&self) -> Option<Index> {
        let RoleState::Leader(leadership) = &self.role else { return None };
        let durable = if planted(Defect::ConditionalBeforeFlush) { self.log.last() } else { self.log.persisted() };
        if !self.sends_conditional_commits || self.lacks_state || durable <= self.commit {
            return None;
        }
        // All entries after the epoch start have this leader's stamp, so every protocol may commit them by counting.
        if self.commit < leadership.epoch_start && !planted(Defect::ConditionalOfOldStamp) {
            return None;
        }
        if self.commit < self.timeline.effective().index && !planted(Defect::ConditionalDuringChange) {
            return None;
        }
        (self.commit >= leadership.unconditional).then_some(durable)
    }

    /// The leader of the promised ballot has sent a conditional commit, and the log matches its own up to `index`.
    pub(crate) fn on_conditional_commit(&mut self, index: Index) {
        self.conditional = self.conditional.max(index);
        self.maybe_commit_conditionally();
    }

    /// Commits what is covered by a conditional commit, as far as this follower could acknowledge it. A replica without
    /// its state has no client to respond to, and waits for its leader.
    pub(crate) fn maybe_commit_conditionally(&mut self) {
        if self.conditional > self.commit && self.durable.promised() == self.promised && !self.lacks_state {
            let durable = if planted(Defect::ConditionIgnored) { self.log.last() } else { self.log.persisted() };
            self.commit = self.commit.max(self.conditional.min(durable));
        }
        if self.conditional <= self.commit {
            self.conditional = Index(0);
        }
    }
}

/// Whether a follower and its leader are both voters, and a quorum.
pub(crate) fn completes_quorum(membership: &Membership, leader: ReplicaId, follower: ReplicaId) -> bool {
    let is_either = |replica| replica == leader || replica == follower;
    if planted(Defect::ConditionalDuringChange) {
        return 2 * membership.voters.iter().filter(|voter| is_either(**voter)).count() > membership.voters.len();
    }
    membership.is_voter(leader) && membership.is_voter(follower) && has_quorum(membership, is_either)
}
