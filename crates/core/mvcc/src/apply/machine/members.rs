//! Applies the commands that add, update and remove members or replace the topology, and rejects duplicate IDs and peer
//! URLs.
//!
//! Invariant: none of them advances the revision.

use crate::metadata::member::members;
use crate::metadata::topology;
use crate::model::command::{MemberChange, MemberStep, TopologyChange};
use crate::model::member::MemberRecord;
use crate::model::outcome::OutcomeResult;
use crate::model::reject::{ReadError, Reject};
use crate::store::keys;
use crate::store::staged::Staged;

/// What a batch has changed of the members and the topology.
#[derive(Default)]
pub(super) struct Members {
    members_changed: bool,
    topology_changed: bool,
}

impl Members {
    pub(super) const fn members_changed(&self) -> bool {
        self.members_changed
    }

    pub(super) const fn topology_changed(&self) -> bool {
        self.topology_changed
    }

    pub(super) fn change(&mut self, rows: &mut Staged, change: &MemberChange) -> Result<OutcomeResult, ReadError> {
        self.change_members(rows, &change.founders, Some(&change.step))?;
        Ok(OutcomeResult::Member)
    }

    /// Returns whether the topology was replaced.
    pub(super) fn replace_topology(&mut self, rows: &mut Staged, change: &TopologyChange) -> Result<bool, ReadError> {
        if !topology::is_next(rows, change.version)? {
            return Ok(false);
        }
        match (self.change_members(rows, &change.founders, change.step.as_ref()), &change.step) {
            (Err(ReadError::Reject(Reject::MemberNotFound)), Some(MemberStep::Remove(_))) => {}
            (changed, _) => changed?,
        }
        topology::write(rows, change.version, &change.topology);
        self.topology_changed = true;
        Ok(true)
    }

    fn change_members(
        &mut self,
        rows: &mut Staged,
        founders: &[MemberRecord],
        step: Option<&MemberStep>,
    ) -> Result<(), ReadError> {
        let mut members = members(rows)?;
        let mut written = Vec::new();
        if members.is_empty() {
            members = founders.to_vec();
            written = founders.to_vec();
        }
        // Of two rows with the same key, the last one wins.
        written.extend(step.map(|step| changed_record(&members, step)).transpose()?);
        self.members_changed |= !written.is_empty();
        for member in written {
            rows.put(keys::member(member.id).into(), member.encode());
        }
        Ok(())
    }
}

fn changed_record(members: &[MemberRecord], step: &MemberStep) -> Result<MemberRecord, Reject> {
    let find = |id| members.iter().find(|member| member.id == id);
    let present = |id| find(id).filter(|member| !member.removed).ok_or(Reject::MemberNotFound);
    let next = match step {
        MemberStep::Add(member) if find(member.id).is_some() => return Err(Reject::MemberExists),
        MemberStep::Add(member) => member.clone(),
        MemberStep::Update(id, urls) => MemberRecord { peer_urls: urls.clone(), ..present(*id)?.clone() },
        MemberStep::Remove(id) => MemberRecord { removed: true, ..present(*id)?.clone() },
    };
    if members.iter().any(|member| member.collides(&next)) { Err(Reject::PeerUrlsExist) } else { Ok(next) }
}
