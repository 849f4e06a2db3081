//! The body of the planted transaction defect. It runs only when [`base::planted`] enables the defect.

use base::{GroupId, Revision};
use txn::{Prepare, Work};

use super::Transactions;

impl Transactions {
    /// `RevisionBeforeLocks`: a prepare that already has its revision waits for its locks and keeps that revision.
    pub(super) fn lock_after_stamping(&mut self, group: GroupId, revision: Revision, part: Prepare) {
        let Some(site) = self.sites.get_mut(&group) else { return };
        let mut effects = Vec::new();
        site.participant.lock_after_revision(revision, Work::Prepare(part), &mut effects);
        self.participant_effects.extend(effects.into_iter().map(|effect| (group, effect)));
    }
}
