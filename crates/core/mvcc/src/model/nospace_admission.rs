//! Which commands the `NOSPACE` alarm rejects, and how many bytes of quota each is charged.
//!
//! Invariant: sizes are estimated as etcd estimates them. A command that is charged nothing is always admitted; any
//! other is admitted during the alarm only if it fits `metadata::quota_reserve`.

use crate::model::command::{Command, Op, Put, Txn};
use crate::model::import::{Import, ImportChanges, ImportEvent};

/// The overhead of a key-value pair and the size of a lease, as etcd counts them.
const PAIR_BYTES: u64 = 256;
const LEASE_BYTES: u64 = 64;

impl Command {
    /// Estimates how many bytes the command may add to the store, as etcd does; 0 for commands that are admitted even
    /// when a member is out of space. A transaction counts as its larger branch, since the branch is not known in
    /// advance.
    #[must_use]
    pub fn space_bytes(&self) -> u64 {
        match self {
            Self::Put(put) => put_bytes(put),
            Self::LeaseGrant(_) => LEASE_BYTES,
            Self::Txn(txn) => txn_bytes(txn),
            Self::Import(step) => match &**step {
                Import::Changes(changes) | Import::Record(changes) => changes.space_bytes(),
                Import::Leases(leases) => LEASE_BYTES * leases.leases.len() as u64,
                Import::Users(_) | Import::Finish(_) | Import::Freeze(_) | Import::Note(..) | Import::Open { .. } => 0,
            },
            Self::ByUser(request) => request.command.space_bytes(),
            Self::Stamped(stamped) => stamped.command.space_bytes(),
            Self::DeleteRange(_)
            | Self::Settle(_)
            | Self::Compact(_)
            | Self::LeaseRevoke(_)
            | Self::LeaseExpire(_)
            | Self::LeaseCheckpoint(_)
            | Self::LeaseStep(_)
            | Self::Transaction(_)
            | Self::Rule(_)
            | Self::Split(_)
            | Self::Auth(_)
            | crate::cluster_setting!() => 0,
        }
    }
}

impl ImportChanges {
    /// Like [`Command::space_bytes`].
    #[must_use]
    pub fn space_bytes(&self) -> u64 {
        let puts = self.events.iter().filter(|event| matches!(event, ImportEvent::Put(_)));
        puts.map(|put| PAIR_BYTES + put.bytes() as u64).sum()
    }
}

fn put_bytes(put: &Put) -> u64 {
    PAIR_BYTES + (put.key.len() + put.value.len()) as u64
}

fn txn_bytes(txn: &Txn) -> u64 {
    let list = |ops: &[Op]| {
        ops.iter()
            .map(|op| match op {
                Op::Put(put) => put_bytes(put),
                Op::Txn(nested) => txn_bytes(nested),
                Op::Range(_) | Op::DeleteRange(_) | Op::Record(_) | Op::Empty => 0,
            })
            .sum::<u64>()
    };
    list(&txn.success).max(list(&txn.failure))
}
