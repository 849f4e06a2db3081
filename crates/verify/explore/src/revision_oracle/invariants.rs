//! The invariants of revisions, which must hold whichever leader allocates them and however late they arrive.
//!
//! | | invariant |
//! |---|---|
//! | R1 | a revision is allocated once |
//! | R2 | revisions ascend in the log of each partition |
//! | R3 | a write or read has a higher revision than every complete write, and no lower one than every complete read |
//! | R4 | after a read at a revision nothing appears at or below it, in any partition, that the read did not see |
//! | R5 | the keys of a partition have no write at the revisions at which the grants show it as idle |
//! | R7 | a transaction gets a revision only after all its participants have received it |
//! | R8 | without faults, all participants use the transaction's first revision, and no write needs a second request |
//! | R9 | without faults, nothing waits for ever, except a prepare that another participant lacks |
//!
//! An importer allocates the revisions of its batches. A batch is a complete write once the cursor has passed it.

use base::{GroupId, Revision};

use super::world::Command;
use crate::groups::{Entry, What, has_effect};

/// What clients and the revision oracle have observed so far.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Ledger {
    /// The allocated revisions, one bit each.
    given: u128,
    /// The number of revisions in each request.
    requested: Vec<(u64, u64)>,
    /// The highest revision of a write or read that is complete.
    complete: i64,
    /// That revision when each write began.
    writes: Vec<i64>,
    /// And when each read began.
    reads: Vec<i64>,
    /// Of each partition: the revision of the last write decided, and the highest that was read at.
    partitions: Vec<(i64, i64)>,
}

impl Ledger {
    pub(super) fn new(partitions: usize) -> Self {
        Self { partitions: vec![(0, 0); partitions], ..Self::default() }
    }

    /// A client begins to write: the number of the write.
    pub(super) fn begin_write(&mut self) -> u8 {
        self.writes.push(self.complete);
        u8::try_from(self.writes.len() - 1).expect("few writes")
    }

    /// A client begins to read: the number of the read.
    pub(super) fn begin_read(&mut self) -> u8 {
        self.reads.push(self.complete);
        u8::try_from(self.reads.len() - 1).expect("few reads")
    }

    /// Records a request for revisions.
    pub(super) fn request_revisions(&mut self, number: u64, count: u64) {
        // The order of the requests does not distinguish states.
        if let Err(index) = self.requested.binary_search(&(number, count)) {
            self.requested.insert(index, (number, count));
        }
    }

    /// The number of revisions in all requests, without their copies.
    pub(super) fn revisions_requested(&self) -> u64 {
        self.requested.iter().map(|(_, count)| count).sum()
    }

    /// Records an allocation of revisions.
    pub(super) fn give(&mut self, number: u64, before: Revision) -> Result<(), String> {
        let (_, count) =
            self.requested.iter().find(|(requested, _)| *requested == number).expect("a response follows its request");
        self.allocate(before, *count)
    }

    /// Records that `count` revisions after `before` are in use.
    pub(super) fn allocate(&mut self, before: Revision, count: u64) -> Result<(), String> {
        for revision in (before.0 + 1..).take(usize::try_from(count).expect("few")) {
            let bit = 1u128 << revision;
            if self.given & bit != 0 {
                return Err(format!("R1: revision {revision} is allocated twice"));
            }
            self.given |= bit;
        }
        Ok(())
    }

    /// Whether a revision above this one has been allocated.
    pub(super) fn has_given_above(&self, revision: Revision) -> bool {
        self.given >> (revision.0 + 1) != 0
    }

    /// Records a decided entry. `top` is the highest origin among the entries before it. The client may receive its
    /// response immediately.
    pub(super) fn decide(&mut self, group: GroupId, entry: &Entry<Command>, top: base::Ballot) -> Result<(), String> {
        let (write, revision) = match entry.what {
            What::Command(command) if has_effect(entry, top) => match command {
                Command::Write(write, revision) => (Some(write), revision),
                Command::Batch(through) => (None, through),
                Command::Cursor(cursor) => {
                    self.complete = self.complete.max(cursor.0);
                    return Ok(());
                }
                Command::Reserve(_) | Command::Other | Command::Finish(_) | Command::Seal | Command::Switch => {
                    return Ok(());
                }
            },
            What::Command(_) | What::EpochStart => return Ok(()),
        };
        let (last, read) = &mut self.partitions[index_of(group)];
        let revision = if revision == Revision(0) { *last + 1 } else { revision.0 };
        if revision <= *last {
            return Err(format!("R2: in {group} revision {revision} follows {last}"));
        }
        if revision <= *read {
            return Err(format!("R4: {group} was read at revision {read}, and now {revision} appears"));
        }
        *last = revision;
        let Some(write) = write else { return Ok(()) };
        let before = self.writes[usize::from(write)];
        if revision <= before {
            return Err(format!(
                "R3: write {write} has revision {revision}, and {before} was complete before it began"
            ));
        }
        self.complete = self.complete.max(revision);
        Ok(())
    }

    /// A read is served at `revision`. `unseen` are decided entries of a partition that the reader's replica has not
    /// applied, with the highest origin before each.
    pub(super) fn read<'a>(
        &mut self,
        read: u8,
        revision: Revision,
        unseen: impl Iterator<Item = (GroupId, &'a Entry<Command>, base::Ballot)>,
    ) -> Result<(), String> {
        let before = self.reads[usize::from(read)];
        if revision.0 < before {
            return Err(format!("R3: read {read} is at {revision}, and {before} was complete before it began"));
        }
        for (group, entry, top) in unseen {
            if let What::Command(Command::Write(_, at) | Command::Batch(at)) = entry.what
                && has_effect(entry, top)
                && at <= revision
            {
                return Err(format!("R4: a read at {revision} does not see the write of {group} at {at}"));
            }
        }
        self.partitions.iter_mut().for_each(|(_, read)| *read = revision.0.max(*read));
        self.complete = self.complete.max(revision.0);
        Ok(())
    }
}

/// Partitions are the groups from 1 on.
fn index_of(group: GroupId) -> usize {
    usize::try_from(group.0 - 1).expect("few partitions")
}
