//! Membership changes, seen from the leader (Raft thesis chapter 4; joint consensus, section 4.3).
//!
//! Rules: one change at a time; it names the membership it replaces; it is proposed only when the leader's epoch start
//! is applied and the membership in effect is committed; once a joint membership is committed, the current leader
//! leaves it. That duty follows from the log alone, not from a flag in memory, so it survives a change of leaders.

use base::planted::{Defect, planted};
use base::{Ballot, Index, Instant, ReplicaId};

use crate::entry::EntryKind;
use crate::leader::Transfer;
use crate::membership::{Member, Membership, change_payload};
use crate::message::Body;
use crate::ready::Refusal;
use crate::replica::{Replica, RoleState};

/// A learner becomes a voter only if it lags by at most this many entries.
const PROMOTION_LAG_MAX: u64 = 1024;

impl Replica {
    /// Replaces the membership set at index `base` by `voters` and `learners`, in one step whatever they are. `Ok`
    /// names the entry that starts the change; if the voters change, a second entry follows automatically.
    pub fn change_membership(
        &mut self,
        now: Instant,
        base: Index,
        voters: &[Member],
        learners: &[Member],
    ) -> Result<(Index, Ballot), Refusal> {
        self.advance(now);
        self.wake_leader();
        let RoleState::Leader(leadership) = &self.role else { return Err(self.not_leader()) };
        if self.log.applied() < leadership.epoch_start || leadership.transfer.is_some() {
            return Err(Refusal::NotReady);
        }
        let current = self.timeline.effective();
        let under_way = current.index > self.commit || current.is_joint();
        if current.index != base || (under_way && !planted(Defect::OverlappingChange)) {
            return Err(Refusal::MembershipBusy);
        }
        let next = current.towards(voters, learners).ok_or(Refusal::BadMembership)?;
        let promoted = current.learners.intersection(&next.voters);
        if !promoted.into_iter().all(|learner| self.keeps_up(*learner)) {
            return Err(Refusal::NotReady);
        }
        Ok((self.append_own(EntryKind::Config, change_payload(base, &next)), self.promised))
    }

    /// Whether a learner has caught up enough to become a voter: otherwise its promotion could stop all commits. A
    /// learner that has acknowledged nothing to this leader may never have started, however short the log is.
    fn keeps_up(&self, learner: ReplicaId) -> bool {
        let RoleState::Leader(leadership) = &self.role else { return false };
        leadership.peers.get(learner).is_some_and(|peer| {
            self.now.since(peer.last_contact) <= 2 * self.config.heartbeat_interval
                && peer.matched > Index(0)
                && peer.matched.0 + PROMOTION_LAG_MAX > self.log.last().0
        })
    }

    /// Leaves a joint membership that is committed.
    pub(crate) fn maybe_leave_joint(&mut self) {
        let RoleState::Leader(leadership) = &self.role else { return };
        let current = self.timeline.effective();
        if !current.is_joint() || current.index > self.commit || self.log.applied() < leadership.epoch_start {
            return;
        }
        let payload = change_payload(current.index, &current.leave_joint());
        self.append_own(EntryKind::Config, payload);
    }

    /// A leader that does not vote in the committed membership transfers leadership and steps down. One that remains a
    /// learner first refuses proposals until a voter has its whole log, so that no entry is lost and no timer is
    /// needed.
    pub(crate) fn maybe_depart(&mut self) {
        let RoleState::Leader(leadership) = &self.role else { return };
        let current = self.timeline.effective();
        if current.index > self.commit || current.is_voter(self.id()) {
            return;
        }
        let last = self.log.last_position();
        let caught_up = |voter: &ReplicaId| leadership.peers.get(*voter).is_some_and(|peer| peer.matched == last.index);
        let successor = current.voters.iter().copied().find(caught_up);
        if let Some(to) = successor {
            self.send(to, self.promised, Body::TimeoutNow { last });
        } else if let Some(&to) = current.voters.first().filter(|_| current.contains(self.id())) {
            let deadline = self.now + self.config.election_timeout;
            if let RoleState::Leader(leadership) = &mut self.role {
                // Any voter that catches up is notified above, so this transfer only holds back the proposals.
                leadership.transfer.get_or_insert(Transfer { to, deadline, is_notified: false });
            }
            return;
        }
        self.step_down();
    }

    /// Detects that a committed membership that was just handed out excludes this replica. `before` is committed too:
    /// the loss of a membership that was only appended proves nothing.
    pub(crate) fn notice_removal(&mut self, before: &Membership) {
        let after = &self.timeline.mark().membership;
        if before.contains(self.id()) && !after.contains(self.id()) {
            self.become_removed(after.index);
        }
    }
}
