//! Applies many small transactions, the *requests* of a batch, as one cross-partition transaction.
//!
//! Invariant: the effects and responses are those of running the requests one after another. The request in slot `n`
//! writes `n` revisions after the commit revision. A request that is skipped has no effect in any partition.
//!
//! ```text
//! BatchPart of each group ──vote, under its locks──► the requests, and the pairs of their keys
//!                                                                  │ replay, in the order of slots
//!           each group writes ◄── Branches ◄── the Evaluations of each request ──► its response
//! ```
//!
//! - `vote`: what a partition reports for its part.
//! - `replay`: evaluates the requests from the votes alone, so any node can decide the batch.

mod replay;
mod vote;

use base::codec::{put_bytes, put_list};
use base::{DecodeError, Reader, codec, put};
use bytes::Bytes;
use txn::Vote;

use crate::apply::cross_partition::{Chosen, Part};
use crate::apply::txn::needs_existing;
use crate::model::command::Op;
pub use replay::{Replayed, replay};
pub(super) use vote::vote;

/// The first byte of the part of a batch and of its vote. Those of a single transaction begin with 1.
const BATCH: u8 = 2;

/// Whether these are the operations or the evaluation of a batch.
#[must_use]
pub fn is_batch(bytes: &[u8]) -> bool {
    bytes.first() == Some(&BATCH)
}

/// The branch that the participants are to write, or `None` if the batch must abort.
pub(crate) fn decide<'a>(votes: impl Iterator<Item = &'a Vote> + Clone) -> Option<Bytes> {
    let first = votes.clone().map(|vote| vote.revision).max()?;
    Some(Branches::encode(&replay(votes.map(|vote| &vote.evaluation), first)?))
}

/// The part of a batch that concerns the keys of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchPart {
    /// The number of requests in the whole batch.
    pub size: u8,
    /// The revision of this prepare is followed by `size - 1` unused ones, at which the requests may write.
    pub is_padded: bool,
    /// The slots of the requests with keys here, in ascending order, each with its encoded [`Part`].
    pub requests: Vec<(u8, Bytes)>,
}

impl BatchPart {
    /// Encodes it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.requests.iter().fold(5, |bytes, (_, part)| bytes + 4 + part.len()));
        put!(&mut out, BATCH, self.size, self.is_padded, self.requests);
        out.into()
    }

    /// Reads all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let (size, is_padded) = (read_size(&mut reader)?, reader.flag("whether a batch is padded")?);
        let requests = read_slots(&mut reader, size, |reader| reader.bytes("request of a batch"))?;
        reader.finish("end of a batch")?;
        Ok(Self { size, is_padded, requests })
    }

    /// The number of unused revisions after the prepare of these operations.
    #[must_use]
    pub const fn padding_of(operations: &[u8]) -> u8 {
        if let [BATCH, size, 1, ..] = operations { size.saturating_sub(1) } else { 0 }
    }
}

/// The branch of a committed batch: the encoded [`Chosen`] of each slot. That of a skipped request is empty.
pub(super) struct Branches(Vec<Bytes>);

impl Branches {
    fn encode(requests: &[Option<Replayed>]) -> Bytes {
        let mut out = Vec::new();
        put_list(&mut out, requests, |out, request| {
            put_bytes(out, &request.as_ref().map_or_default(|request| request.chosen.encode()));
        });
        out.into()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        codec::decode(bytes, "branches of a batch").map(Self)
    }

    /// The lists that a request runs, or `None` if it is skipped.
    pub(super) fn of(&self, slot: u8) -> Result<Option<Chosen>, DecodeError> {
        let branch = self.0.get(usize::from(slot)).ok_or(DecodeError { what: "slot of a branch", at: 0 })?;
        (!branch.is_empty()).then(|| Chosen::decode(branch.clone())).transpose()
    }
}

impl Part {
    /// Whether it can be in a batch: it uses only the latest state of single keys, and none of them has to exist.
    fn is_batchable(&self) -> bool {
        let is_simple = |op: &Op| match op {
            Op::Range(range) => range.range_end.is_empty() && range.revision.0 == 0,
            Op::Put(put) => !needs_existing(put),
            Op::DeleteRange(delete) => delete.range_end.is_empty(),
            Op::Txn(_) | Op::Record(_) | Op::Empty => false,
        };
        self.ends.is_empty()
            && !self.is_unauthorized
            && self.compares.iter().all(|(_, _, compare)| compare.range_end.is_empty())
            && self.ops.iter().all(|(_, op)| is_simple(op))
    }

    /// The key of each operation, and whether the response may contain its value.
    fn operation_keys(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        self.ops.iter().filter_map(|(_, op)| match op {
            Op::Range(range) => Some((&range.key, !range.count_only && !range.keys_only)),
            Op::Put(put) => Some((&put.key, put.prev_kv)),
            Op::DeleteRange(delete) => Some((&delete.key, delete.prev_kv)),
            Op::Txn(_) | Op::Record(_) | Op::Empty => None,
        })
    }
}

fn read_size(reader: &mut Reader) -> Result<u8, DecodeError> {
    match reader.u8("kind of a batch")? {
        BATCH => reader.u8("size of a batch"),
        _ => Err(reader.error("kind of a batch")),
    }
}

fn read_slots<T>(
    reader: &mut Reader,
    size: u8,
    read: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<(u8, T)>, DecodeError> {
    let slots = reader.list(|reader| Ok((reader.u8("slot of a request")?, read(reader)?)))?;
    let is_valid = slots.is_sorted_by(|one, next| one.0 < next.0) && slots.last().is_some_and(|last| last.0 < size);
    if is_valid { Ok(slots) } else { Err(reader.error("slots of a batch")) }
}
