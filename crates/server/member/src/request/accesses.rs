//! Which keys a request reads and writes, for limits, hot-prefix statistics and the log of slow requests.

use bytes::Bytes;
use mvcc::{Command, CompareTarget, Need, Op, Put, Span, Txn};
use procedures::read::Subject;

use crate::shared::call_timing;
use crate::shared::hot_prefixes::ThreadHeat;

/// One key or range that a request names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyAccess<'a> {
    /// How the request uses the keys.
    pub kind: AccessKind,
    /// The key, or the start of the range.
    pub key: &'a Bytes,
    /// In the encoding of the protocol; empty for a single key.
    pub range_end: &'a Bytes,
}

impl KeyAccess<'_> {
    /// Adds this access to the hot-prefix statistics.
    pub(super) fn count(self, heat: &ThreadHeat) {
        let now = call_timing::approximate_now();
        match self.kind {
            AccessKind::Read => heat.read(self.key, now),
            AccessKind::Write(value_bytes) => heat.written(self.key, value_bytes, now),
        }
    }
}

/// Whether a key is read or written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessKind {
    /// The request reads the keys.
    Read,
    /// Holds the size of the value in bytes; 0 for a delete.
    Write(usize),
}

/// Calls `each` for every key or range that a command accesses.
pub fn of_command<'a>(command: &'a Command, each: &mut dyn FnMut(KeyAccess<'a>)) {
    match command {
        Command::Put(put) => each(write(&put.key, &EMPTY, put.value.len())),
        Command::DeleteRange(delete) => each(write(&delete.key, &delete.range_end, 0)),
        Command::Txn(txn) => of_txn(txn, each),
        Command::ByUser(by_user) => of_command(&by_user.command, each),
        Command::Stamped(stamped) => of_command(&stamped.command, each),
        Command::Compact(_)
        | Command::Settle(_)
        | Command::LeaseGrant(_)
        | Command::LeaseRevoke(_)
        | Command::LeaseExpire(_)
        | Command::LeaseCheckpoint(_)
        | Command::LeaseStep(_)
        | Command::Transaction(_)
        | Command::Rule(_)
        | Command::Import(_)
        | Command::Split(_)
        | Command::Auth(_)
        | mvcc::cluster_setting!() => {}
    }
}

/// Calls `each` for the keys in a transaction's first non-empty branch: which branch will run is not known yet, and
/// most transactions succeed.
pub(crate) fn of_txn<'a>(txn: &'a Txn, each: &mut dyn FnMut(KeyAccess<'a>)) {
    for op in if txn.success.is_empty() { &txn.failure } else { &txn.success } {
        match op {
            Op::Range(range) => {
                each(KeyAccess { kind: AccessKind::Read, key: &range.key, range_end: &range.range_end });
            }
            Op::Put(put) => each(write(&put.key, &EMPTY, put.value.len())),
            Op::DeleteRange(delete) => each(write(&delete.key, &delete.range_end, 0)),
            Op::Txn(nested) => of_txn(nested, each),
            Op::Record(_) | Op::Empty => {}
        }
    }
}

/// The size of all keys and values in a client's command.
pub(super) fn bytes(command: &Command) -> usize {
    match command {
        Command::Put(put) => put.key.len() + put.value.len(),
        Command::DeleteRange(delete) => delete.key.len() + delete.range_end.len(),
        Command::Txn(txn) => bytes_of_txn(txn),
        _ => 0,
    }
}

fn bytes_of_txn(txn: &Txn) -> usize {
    let operand = |target: &CompareTarget| if let CompareTarget::Value(value) = target { value.len() } else { 0 };
    let compares = txn.compares.iter().map(|it| it.key.len() + it.range_end.len() + operand(&it.target));
    let ops = txn.success.iter().chain(&txn.failure).map(|op| match op {
        Op::Range(range) => range.key.len() + range.range_end.len(),
        Op::Put(put) => put.key.len() + put.value.len(),
        Op::DeleteRange(delete) => delete.key.len() + delete.range_end.len(),
        Op::Txn(nested) => bytes_of_txn(nested),
        Op::Record(_) | Op::Empty => 0,
    });
    compares.chain(ops).sum()
}

/// Calls `each` for the puts of a client's command, in all branches.
pub(super) fn puts<'a>(command: &'a Command, each: &mut dyn FnMut(&'a Put)) {
    match command {
        Command::Put(put) => each(put),
        Command::Txn(txn) => operations(txn, &mut |op| {
            if let Op::Put(put) = op {
                each(put);
            }
        }),
        _ => {}
    }
}

/// Visits the operations of all branches of a transaction.
pub(super) fn operations<'a>(txn: &'a Txn, each: &mut dyn FnMut(&'a Op)) {
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Txn(nested) => operations(nested, each),
            _ => each(op),
        }
    }
}

/// Whether a read names anything but single keys.
pub(super) fn reads_ranges(subject: Subject<'_>) -> bool {
    match subject {
        Subject::Range(range) => !range.range_end.is_empty(),
        Subject::Txn(txn) => {
            txn.needs().iter().any(|need| matches!(need, Need::Keys(_, Span::Range(..) | Span::From(_))))
        }
    }
}

static EMPTY: Bytes = Bytes::new();

const fn write<'a>(key: &'a Bytes, range_end: &'a Bytes, value_bytes: usize) -> KeyAccess<'a> {
    KeyAccess { kind: AccessKind::Write(value_bytes), key, range_end }
}

#[cfg(test)]
mod tests {
    use mvcc::{DeleteRange, LeaseGrant, RangeRequest};

    use super::*;

    #[test]
    fn a_transaction_names_the_keys_of_its_first_non_empty_branch() {
        let put = || Put { key: "a".into(), value: "123".into(), ..Put::default() };
        let range = || Op::Range(RangeRequest { key: "b".into(), range_end: "c".into(), ..RangeRequest::default() });
        let delete = || DeleteRange { key: "d".into(), ..DeleteRange::default() };
        let txn = |success, failure| Txn { compares: vec![], success, failure };
        let nested = || Op::Txn(txn(vec![], vec![Op::DeleteRange(delete()), Op::Empty]));
        for (command, expected) in [
            (Command::Put(put()), vec!["w3 a.."]),
            (Command::DeleteRange(delete()), vec!["w0 d.."]),
            (Command::Txn(txn(vec![Op::Put(put()), nested()], vec![range()])), vec!["w3 a..", "w0 d.."]),
            (Command::Txn(txn(vec![], vec![range()])), vec!["r b..c"]),
            (Command::LeaseGrant(LeaseGrant::default()), vec![]),
        ] {
            let mut found = Vec::new();
            of_command(&command, &mut |KeyAccess { kind, key, range_end }| {
                let kind = match kind {
                    AccessKind::Read => String::from("r"),
                    AccessKind::Write(bytes) => format!("w{bytes}"),
                };
                found.push(format!("{kind} {}..{}", key.escape_ascii(), range_end.escape_ascii()));
            });
            assert_eq!(found, expected, "{command:?}");
        }
    }
}
