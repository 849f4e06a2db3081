//! The permissions that each request requires.
//!
//! Invariant: the needs of a command cover every key that it reads, compares, writes or returns, on all of its
//! branches, including nested transactions. A property test runs commands and checks which keys they touched.

use base::LeaseId;

use crate::model::command::{Command, Compare, DeleteRange, LeaseStep, Op, Put, RangeRequest, Txn};
use crate::model::commit_record::CommitRecord;
use crate::model::span::Span;

/// A kind of access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// They are read, compared or watched.
    Read,
    /// They are put or deleted.
    Write,
}

/// One permission that a request requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    /// Any authenticated user.
    User,
    /// The root role.
    Root,
    /// A right for all keys of the span.
    Keys(Right, Span),
    /// A right for all keys that are attached to a lease.
    Attached(Right, LeaseId),
    /// A right for all keys that are attached to any lease.
    AllAttached(Right),
}

impl Command {
    /// The permissions required to run this command.
    #[must_use]
    pub fn needs(&self) -> Vec<Need> {
        let mut needs = Vec::new();
        match self {
            Self::Put(put) => of_put(put, &mut needs),
            Self::DeleteRange(delete) => of_delete(delete, &mut needs),
            Self::Txn(txn) => of_txn(txn, &mut needs),
            Self::Settle(record) => needs.push(record.need()),
            Self::LeaseGrant(_) => needs.push(Need::User),
            Self::LeaseRevoke(revoke) => needs.push(Need::Attached(Right::Write, revoke.id)),
            Self::LeaseStep(LeaseStep::Revoke(lease)) => needs.push(Need::Attached(Right::Write, lease.id)),
            Self::Compact(_)
            | Self::LeaseExpire(_)
            | Self::LeaseCheckpoint(_)
            | Self::LeaseStep(_)
            | Self::Transaction(_)
            | Self::Rule(_)
            | Self::Import(_)
            | Self::Split(_)
            | Self::Auth(_)
            | crate::cluster_setting!() => needs.push(Need::Root),
            Self::ByUser(request) => return request.command.needs(),
            Self::Stamped(stamped) => return stamped.command.needs(),
        }
        needs
    }

    /// Whether only clients issue this command: a member proposes it on behalf of a user, or while authentication is
    /// disabled.
    #[must_use]
    pub fn is_of_clients(&self) -> bool {
        match self {
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Settle(_)
            | Self::LeaseGrant(_)
            | Self::LeaseRevoke(_) => true,
            Self::LeaseStep(step) => matches!(step, LeaseStep::Revoke(_)),
            Self::Auth(change) => !matches!(change, super::AuthChange::Secret(_)),
            Self::Compact(_)
            | Self::LeaseExpire(_)
            | Self::LeaseCheckpoint(_)
            | Self::Transaction(_)
            | Self::Rule(_)
            | Self::Split(_)
            | crate::cluster_setting!() => false,
            Self::ByUser(_) | Self::Import(_) => true,
            Self::Stamped(stamped) => stamped.command.is_of_clients(),
        }
    }
}

impl RangeRequest {
    /// The permissions required for this read.
    #[must_use]
    pub fn needs(&self) -> Vec<Need> {
        vec![Need::Keys(Right::Read, Span::new(&self.key, &self.range_end))]
    }
}

impl Txn {
    /// The permissions required to run this transaction.
    #[must_use]
    pub fn needs(&self) -> Vec<Need> {
        let mut needs = Vec::new();
        of_txn(self, &mut needs);
        needs
    }
}

impl CommitRecord {
    /// The permission required to write or settle it.
    #[must_use]
    pub fn need(&self) -> Need {
        Need::Keys(Right::Write, Span::Key(self.key.clone()))
    }
}

fn of_put(put: &Put, needs: &mut Vec<Need>) {
    needs.push(Need::Keys(Right::Write, Span::Key(put.key.clone())));
    if put.prev_kv {
        needs.push(Need::Keys(Right::Read, Span::Key(put.key.clone())));
    }
    if put.lease.0 != 0 {
        // Keys that share a lease are deleted together, so attaching a key requires the right to revoke the lease.
        needs.push(Need::Attached(Right::Write, put.lease));
    }
}

fn of_delete(delete: &DeleteRange, needs: &mut Vec<Need>) {
    let span = Span::new(&delete.key, &delete.range_end);
    if delete.prev_kv {
        needs.push(Need::Keys(Right::Read, span.clone()));
    }
    needs.push(Need::Keys(Right::Write, span));
}

fn of_txn(txn: &Txn, needs: &mut Vec<Need>) {
    of_operations(&txn.compares, txn.success.iter().chain(&txn.failure), needs);
}

/// Appends the needs of a transaction with these compares and operations.
pub(crate) fn of_operations<'a>(
    compares: impl IntoIterator<Item = &'a Compare>,
    ops: impl Iterator<Item = &'a Op>,
    needs: &mut Vec<Need>,
) {
    // Even a transaction without operations reveals information to its sender.
    needs.push(Need::User);
    needs.extend(compares.into_iter().map(|compare| {
        let span = Span::new(&compare.key, &compare.range_end);
        Need::Keys(Right::Read, span)
    }));
    for op in ops {
        match op {
            Op::Range(range) => needs.append(&mut range.needs()),
            Op::Put(put) => of_put(put, needs),
            Op::DeleteRange(delete) => of_delete(delete, needs),
            Op::Txn(nested) => of_txn(nested, needs),
            Op::Record(record) => needs.push(record.need()),
            Op::Empty => {}
        }
    }
}
