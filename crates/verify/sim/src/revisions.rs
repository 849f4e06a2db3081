//! The ledger of revisions: checks each revision from the revision oracle when a leader or a reader first uses it.
//!
//! Invariant: a revision belongs to one command, and exceeds every revision that had been reported when the command
//! reached its node. This is checked even for commands that are never decided, so a faulty oracle is detected before a
//! client could notice. A read's revision is at least the highest one reported before it.
//!
//! An ordered transaction owns one consecutive revision for each participant. Each uses the last of them, once.

use std::collections::BTreeMap;

use base::{Ballot, GroupId, Index, Revision};
use bytes::Bytes;
use txn::{Txn, TxnId};

use crate::trace::hash_bytes;

/// A command's position in a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LogPosition {
    pub(crate) group: GroupId,
    pub(crate) index: Index,
    /// The ballot of the leader that appended it.
    pub(crate) origin: Ballot,
}

/// What a revision was issued for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Owner {
    Command(LogPosition),
    /// An ordered transaction with this revision.
    Transaction(TxnId, Revision),
}

/// The revisions that were assigned to commands and reported to clients.
#[derive(Default)]
pub(crate) struct Revisions {
    assigned: BTreeMap<Revision, Owner>,
    /// The prepare of each ordered transaction in each partition.
    prepares: BTreeMap<(Revision, GroupId), LogPosition>,
    /// The partition that has counted each of the lower revisions of an ordered transaction as applied.
    counted: BTreeMap<Revision, GroupId>,
    /// The highest revision reported so far.
    reported: Revision,
    /// By command hash: the highest reported revision when the first such command arrived.
    commands: BTreeMap<u64, Revision>,
    /// By ticket: the highest reported revision when each read arrived.
    reads: BTreeMap<u64, Revision>,
}

impl Revisions {
    /// Records that a node has reported a revision.
    pub(crate) fn report(&mut self, revision: Revision) {
        self.reported = self.reported.max(revision);
    }

    /// The highest revision that a node has reported.
    pub(crate) const fn reported(&self) -> Revision {
        self.reported
    }

    /// Records the arrival of a command at a node.
    pub(crate) fn on_command(&mut self, command: &Bytes) {
        self.commands.entry(hash_bytes(command)).or_insert(self.reported);
    }

    /// Records the arrival of a read at a node.
    pub(crate) fn on_read(&mut self, ticket: u64) {
        self.reads.insert(ticket, self.reported);
    }

    /// Records the arrival of a read that needs only this revision, which the oracle has reported earlier.
    pub(crate) fn on_read_at(&mut self, ticket: u64, revision: Revision) {
        self.reads.insert(ticket, revision);
    }

    /// Checks that the read may be served at this revision.
    pub(crate) fn read(&self, ticket: u64, revision: Revision) -> Result<(), String> {
        match self.reads.get(&ticket) {
            Some(reported) if revision >= *reported => Ok(()),
            Some(reported) => {
                Err(format!("read #{ticket} is served at {revision}, but {reported} was reported earlier"))
            }
            None => Err(format!("read #{ticket} is served at {revision}, but was never requested")),
        }
    }

    /// Checks that no other command has the revision of one that a leader appends. `ordered` is its transaction, if it
    /// is the prepare of an ordered one.
    pub(crate) fn assign_internal(
        &mut self,
        revision: Revision,
        position: LogPosition,
        ordered: Option<&Txn>,
    ) -> Result<(), String> {
        let Some(txn) = ordered else { return self.claim(revision, Owner::Command(position)) };
        for issued in (0..=revision.0).rev().take(txn.participants().len()) {
            self.claim(Revision(issued), Owner::Transaction(txn.id, revision))?;
        }
        let first = *self.prepares.entry((revision, position.group)).or_insert(position);
        if first != position {
            return Err(format!("{} uses revision {revision} at both {position:?} and {first:?}", txn.id));
        }
        Ok(())
    }

    /// Checks the revisions that a partition counts as applied. If it counted that of another participant, a node could
    /// consider all partitions complete while that one lacks the prepare.
    pub(crate) fn on_applied(&mut self, group: GroupId, revisions: &[Revision]) -> Result<(), String> {
        for revision in revisions {
            if let Some(Owner::Transaction(id, last)) = self.assigned.get(revision)
                && revision < last
            {
                let first = *self.counted.entry(*revision).or_insert(group);
                if first != group {
                    return Err(format!("both {first} and {group} count revision {revision} of {id} as applied"));
                }
            }
        }
        Ok(())
    }

    fn claim(&mut self, revision: Revision, owner: Owner) -> Result<(), String> {
        let first = *self.assigned.entry(revision).or_insert(owner);
        if first != owner {
            return Err(format!("revision {revision} is assigned to both {owner:?} and {first:?}"));
        }
        Ok(())
    }

    /// Checks the revision of a client's command that a leader appends.
    pub(crate) fn assign(
        &mut self,
        revision: Revision,
        position: LogPosition,
        ordered: Option<&Txn>,
        command: &Bytes,
    ) -> Result<(), String> {
        self.assign_internal(revision, position, ordered)?;
        match self.commands.get(&hash_bytes(command)) {
            Some(reported) if revision > *reported => Ok(()),
            Some(reported) => {
                Err(format!("{position:?} gets revision {revision}, but {reported} was reported before it arrived"))
            }
            None => Err(format!("{position:?} gets revision {revision}, but was never requested")),
        }
    }
}

#[cfg(test)]
mod tests {
    use base::NodeId;

    use super::*;

    fn position(group: u64, index: u64) -> LogPosition {
        LogPosition { group: GroupId(group), index: Index(index), origin: Ballot::new(1, NodeId(1)) }
    }

    #[test]
    fn only_the_participants_of_one_transaction_share_a_revision() {
        let [one, other] = [1, 2].map(|number| {
            let id = TxnId { node: NodeId(1), number };
            Txn::new(id, Revision(1), [GroupId(1), GroupId(2)], txn::CommitProtocol::Parallel, &[]).unwrap()
        });
        let check = |revision, second, ordered| {
            let mut revisions = Revisions::default();
            revisions.assign_internal(Revision(5), position(1, 1), Some(&one)).unwrap();
            revisions.assign_internal(Revision(revision), second, ordered).is_ok()
        };
        assert!(check(5, position(2, 1), Some(&one)));
        assert!(check(3, position(2, 1), None));
        assert!(!check(5, position(1, 2), Some(&one)), "twice in one partition");
        assert!(!check(5, position(2, 1), Some(&other)), "another transaction");
        assert!(!check(4, position(2, 1), None), "the first participant reports this revision");
    }

    #[test]
    fn a_revision_that_is_given_twice_or_too_low_is_found() {
        let mut revisions = Revisions::default();
        let (one, two) = (Bytes::from_static(b"one"), Bytes::from_static(b"two"));
        assert!(revisions.assign(Revision(2), position(1, 1), None, &one).is_err(), "never requested");
        revisions.on_command(&one);
        revisions.report(Revision(7));
        revisions.on_command(&two);
        assert_eq!(revisions.assign(Revision(3), position(1, 2), None, &one), Ok(()), "it came before 7 was known");
        assert_eq!(revisions.assign(Revision(3), position(1, 2), None, &one), Ok(()), "the same again");
        assert!(revisions.assign(Revision(3), position(2, 2), None, &one).is_err(), "another command");
        assert!(revisions.assign(Revision(7), position(1, 3), None, &two).is_err(), "not above what was known");
        assert_eq!(revisions.assign(Revision(8), position(1, 3), None, &two), Ok(()));
    }

    #[test]
    fn a_read_of_the_past_is_found() {
        let mut revisions = Revisions::default();
        revisions.report(Revision(7));
        revisions.on_read(1);
        revisions.report(Revision(9));
        assert_eq!(revisions.read(1, Revision(7)), Ok(()), "9 was not known then");
        assert!(revisions.read(1, Revision(6)).is_err());
        assert!(revisions.read(2, Revision(9)).is_err(), "never requested");
    }
}
