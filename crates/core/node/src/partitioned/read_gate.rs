//! Holds reads until no open transaction can change what they would return.
//!
//! A read arrives here from `oracle_driver` when its replicas have applied every command up to its revision. That
//! includes the prepare of every transaction that can commit at or below it.
//!
//! Invariant: a read is released only if none of those that are still open may write one of its keys. Its response
//! lists what the others may write, so that the host does not take their partitions to be complete.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{GroupId, Revision};
use txn::{OpenWrites, Span};

use crate::group::Reader;
use crate::protocol::Response;

/// A read barrier, without its partitions.
#[derive(Debug)]
pub(super) struct Barrier {
    pub(super) reader: Reader,
    /// `None` requires the partitions to be complete.
    pub(super) keys: Option<Vec<Span>>,
    pub(super) wants_grants: bool,
}

#[derive(Debug)]
struct Read {
    barrier: Barrier,
    groups: Vec<GroupId>,
    revision: Revision,
}

#[derive(Debug, Default)]
pub(super) struct ReadGate {
    /// The partitions with open transactions, each with the lowest prepare revision.
    first_prepared: BTreeMap<GroupId, Revision>,
    /// Reads that are new, or whose partition has changed.
    due: Vec<Read>,
    /// The other reads, by the partition for which they wait.
    blocked: BTreeMap<GroupId, Vec<Read>>,
}

impl ReadGate {
    pub(super) fn arrive(&mut self, barrier: Barrier, groups: Vec<GroupId>, revision: Revision) {
        self.due.push(Read { barrier, groups, revision });
    }

    /// The open transactions of a partition have changed.
    pub(super) fn on_changed(&mut self, group: GroupId, first_prepared: Option<Revision>) {
        match first_prepared {
            Some(first) => self.first_prepared.insert(group, first),
            None => self.first_prepared.remove(&group),
        };
        self.due.extend(self.blocked.remove(&group).into_iter().flatten());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.due.is_empty() && self.blocked.is_empty()
    }

    /// Removes the reads that can be served now, and passes each to `respond`.
    pub(super) fn release(
        &mut self,
        open_writes: impl Fn(GroupId, Revision) -> OpenWrites,
        mut respond: impl FnMut(&Barrier, Response),
    ) {
        // The reads of a round have the same revision, and so share the lists of keys.
        let mut shared: BTreeMap<(GroupId, Revision), Arc<OpenWrites>> = BTreeMap::new();
        for read in self.due.drain(..) {
            let revision = read.revision;
            let is_open = |group: &GroupId| !txn::is_readable(self.first_prepared.get(group).copied(), revision);
            let pass = |group: GroupId| {
                let keys = read.barrier.keys.as_ref().ok_or(group)?;
                let writes = shared.entry((group, revision)).or_insert_with(|| Arc::new(open_writes(group, revision)));
                if writes.overlaps(keys) { Err(group) } else { Ok((group, Arc::clone(writes))) }
            };
            match read.groups.iter().copied().filter(is_open).map(pass).collect::<Result<Vec<_>, GroupId>>() {
                Ok(passed) if passed.is_empty() => respond(&read.barrier, Response::ReadReadyAt(revision)),
                Ok(passed) => respond(&read.barrier, Response::KeysReadyAt(revision, passed)),
                Err(group) => self.blocked.entry(group).or_default().push(read),
            }
        }
    }

    /// Removes and returns the reads that match, given their partitions.
    pub(super) fn take(&mut self, matches: impl Fn(&Reader, &[GroupId]) -> bool) -> Vec<Barrier> {
        let mut taken = Vec::new();
        for reads in self.blocked.values_mut().chain([&mut self.due]) {
            let matching = reads.extract_if(.., |read| matches(&read.barrier.reader, &read.groups));
            taken.extend(matching.map(|read| read.barrier));
        }
        self.blocked.retain(|_, reads| !reads.is_empty());
        taken
    }
}
