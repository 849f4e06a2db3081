//! Applies the commands that add, update and remove members, and rejects duplicate IDs and peer URLs.
//!
//! Invariant: none of them advances the revision.

use super::Apply;
use crate::metadata::member::members;
use crate::model::command::{MemberChange, MemberStep};
use crate::model::member::MemberRecord;
use crate::model::outcome::OutcomeResult;
use crate::model::reject::{ReadError, Reject};
use crate::store::keys;

impl Apply<'_> {
    pub(super) fn member(&mut self, change: &MemberChange) -> Result<OutcomeResult, ReadError> {
        let mut members = members(&self.staged)?;
        let mut written = Vec::new();
        if members.is_empty() {
            members.clone_from(&change.founders);
            written.clone_from(&change.founders);
        }
        let find = |id| members.iter().find(|member| member.id == id);
        let present = |id| find(id).filter(|member| !member.removed).ok_or(Reject::MemberNotFound);
        let next = match &change.step {
            MemberStep::Add(member) if find(member.id).is_some() => return Err(Reject::MemberExists.into()),
            MemberStep::Add(member) => member.clone(),
            MemberStep::Update(id, urls) => MemberRecord { peer_urls: urls.clone(), ..present(*id)?.clone() },
            MemberStep::Remove(id) => MemberRecord { removed: true, ..present(*id)?.clone() },
        };
        if members.iter().any(|member| member.collides(&next)) {
            return Err(Reject::PeerUrlsExist.into());
        }
        // Of two rows with the same key, the last one wins.
        written.push(next);
        for member in written {
            self.staged.put(keys::member(member.id).into(), member.encode());
        }
        self.members_changed = true;
        Ok(OutcomeResult::Member)
    }
}
