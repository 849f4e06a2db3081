//! Tests of individual transaction rules. `explore::txn` checks them in combination.

mod coordinator;
mod legacy;
mod ordered;
mod participant;
mod records;
mod store;

use base::{GroupId, NodeId, Revision};
use txn::{CommitProtocol, Footprint, Prepare, Span, Txn, TxnId};

/// A transaction of node 1 over groups 1 and 2; with a higher number it is younger.
fn txn(number: u64, protocol: CommitProtocol) -> Txn {
    let id = TxnId { node: NodeId(1), number };
    let partitions = [GroupId(1), GroupId(2), GroupId(3)];
    Txn::new(id, Revision(number as i64), [GroupId(1), GroupId(2)], protocol, &partitions).expect("a sound transaction")
}

fn writes(key: &'static str) -> Footprint {
    Footprint::writing([Span::Key(key.into())])
}

/// Its part in one group: writes one key.
fn part(txn: &Txn, key: &'static str) -> Prepare {
    let isolation = txn::Isolation::Ordered { fails_early: false };
    Prepare { txn: txn.clone(), footprint: writes(key), operations: key.into(), isolation }
}
