//! What a node keeps in memory of a transaction that has ended: enough to report it, finish it elsewhere and forget it.
//!
//! Invariant: a summary has no vote, which may be megabytes long, and refers to no buffer of the log. It is never
//! stored or sent, so its encoding is not a format.

use base::codec::put_slice;
use base::{Code, DecodeError, Reader, Revision};
use bytes::Bytes;

use crate::codec::read_groups;
use crate::record::Outcome;
use crate::transaction::{Age, Txn, TxnId};

/// Enough for the first attempt of a transaction over a few partitions.
const INLINE_BYTES: usize = 23;

/// A transaction without its identifier, and its outcome if that is known.
#[derive(Clone, Debug)]
pub struct Summary(Packed);

#[derive(Clone, Debug)]
enum Packed {
    /// Padded with zeros.
    Inline([u8; INLINE_BYTES]),
    Allocated(Box<[u8]>),
}

impl Summary {
    /// Packs a transaction. `has_voted` is whether it has prepared in this group. `out` is a reusable buffer.
    #[must_use]
    pub fn new(txn: &Txn, outcome: Option<&Outcome>, has_voted: bool, out: &mut Vec<u8>) -> Self {
        out.clear();
        has_voted.put(out);
        outcome.is_some().put(out);
        outcome.iter().for_each(|outcome| outcome.put(out));
        txn.begin.put(out);
        (txn.age != Age { begin: txn.begin, id: txn.id }).then_some(txn.age).put(out);
        put_slice(out, txn.participants());
        put_slice(out, txn.acceptors());
        let mut inline = [0; INLINE_BYTES];
        let Some(used) = inline.get_mut(..out.len()) else { return Self(Packed::Allocated(out[..].into())) };
        used.copy_from_slice(out);
        Self(Packed::Inline(inline))
    }

    /// Whether the transaction has prepared in this group.
    #[must_use]
    pub fn has_voted(&self) -> bool {
        self.bytes()[0] != 0
    }

    /// Whether the outcome is known.
    #[must_use]
    pub fn has_outcome(&self) -> bool {
        self.bytes()[1] != 0
    }

    /// A test for the summary of the transaction that committed at a revision. It unpacks nothing.
    pub fn committed_at(revision: Revision) -> impl Fn(&Self) -> bool {
        let mut prefix = Vec::new();
        Some(Outcome::Committed { revision, branch: Bytes::new() }).put(&mut prefix);
        // The last byte is the length of the branch.
        prefix.pop();
        move |summary| summary.bytes()[1..].starts_with(&prefix)
    }

    /// The transaction, whose identifier is `id`, and its outcome.
    #[must_use]
    pub fn unpack(&self, id: TxnId) -> (Txn, Option<Outcome>) {
        let mut reader = Reader::new(Bytes::copy_from_slice(&self.bytes()[1..]));
        read(id, &mut reader).expect("a summary is packed from a valid transaction")
    }

    fn bytes(&self) -> &[u8] {
        match &self.0 {
            Packed::Inline(bytes) => bytes,
            Packed::Allocated(bytes) => bytes,
        }
    }
}

fn read(id: TxnId, from: &mut Reader) -> Result<(Txn, Option<Outcome>), DecodeError> {
    let (outcome, begin, age): (_, _, Option<Age>) = from.read("summary")?;
    Ok((read_groups(from, id, begin, age.unwrap_or(Age { begin, id }))?, outcome))
}

#[cfg(test)]
mod tests {
    use base::{GroupId, NodeId};

    use super::*;
    use crate::CommitProtocol;

    #[test]
    fn a_summary_keeps_the_transaction_and_its_outcome() {
        let (id, groups) = (TxnId { node: NodeId(u64::MAX), number: 1 << 62 }, Vec::from_iter((1..=256).map(GroupId)));
        let committed = Outcome::Committed { revision: Revision(1 << 33), branch: "\0".into() };
        for (protocol, count) in CommitProtocol::ALL.into_iter().zip([2, 3, 256]) {
            let first = Txn::new(id, Revision(1 << 32), groups[..count].to_vec(), protocol, &groups).unwrap();
            for txn in [first.again(TxnId { number: 7, ..id }, Revision(9)), first] {
                for (outcome, has_voted) in [(Some(&committed), true), (Some(&Outcome::Aborted), false), (None, false)]
                {
                    let summary = Summary::new(&txn, outcome, has_voted, &mut Vec::new());
                    assert_eq!(Summary::committed_at(Revision(1 << 33))(&summary), outcome == Some(&committed));
                    assert!(!Summary::committed_at(Revision(1 << 32))(&summary));
                    assert_eq!(summary.unpack(txn.id), (txn.clone(), outcome.cloned()));
                    assert_eq!((summary.has_outcome(), summary.has_voted()), (outcome.is_some(), has_voted));
                }
            }
        }
    }
}
