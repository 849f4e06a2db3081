//! Votes on and commits the operations of a transaction that holds locks: a single [`Part`], or those of a batch.
//!
//! Invariant: the leader has kept conflicting writes out of the log between the prepare and its outcome. So the vote
//! is final at once, and the writes may have any revision from that of the prepare on.

use base::{ClusterVersion, DecodeError, Fault, Revision};
use bytes::Bytes;

use super::batch::{self, BatchPart, Branches, is_batch};
use super::stored_pairs::evaluate_ops;
use crate::apply::cross_partition::evaluation::Compared;
use crate::apply::cross_partition::{Chosen, Evaluation, Part};
use crate::model::reject::Reject;
use crate::read::compare;
use crate::store::engine::View;
use crate::store::state::State;

/// The store of a participant, just before a prepare.
pub(crate) struct Voter<'a> {
    pub(crate) view: &'a dyn View,
    pub(crate) state: &'a State,
    pub(crate) version: ClusterVersion,
    /// Whether the keys of a part are no longer in this store.
    pub(crate) has_moved: &'a dyn Fn(&Part) -> bool,
    /// Why its commit record keeps a part from running.
    pub(crate) refusal: &'a dyn Fn(&Part) -> Result<Option<Reject>, Fault>,
}

impl Voter<'_> {
    /// The encoded evaluation of the operations.
    pub(crate) fn vote(&self, operations: &Bytes) -> Result<Bytes, Fault> {
        if !is_batch(operations) {
            return Ok(self.evaluate(&Part::decode(operations.clone()).map_err(corrupt)?)?.encode());
        }
        let (size, parts) = decode_batch(operations.clone()).map_err(corrupt)?;
        if parts.iter().any(|(_, part)| (self.has_moved)(part)) {
            return Ok(Evaluation::moved().encode());
        }
        batch::vote(self.view, self.version, size, parts)
    }

    /// Reads and compares everything that the part touches, in all its branches.
    fn evaluate(&self, part: &Part) -> Result<Evaluation, Fault> {
        if (self.has_moved)(part) {
            return Ok(Evaluation::refusing(part, Reject::Moved));
        }
        if let Some(reject) = (self.refusal)(part)? {
            return Ok(Evaluation::refusing(part, reject));
        }
        if part.is_unauthorized {
            return Ok(Evaluation::refusing(part, Reject::OldAuthRevision));
        }
        let mut compared = Vec::with_capacity(part.compares.len());
        for (number, level, compare) in &part.compares {
            let (found, holds) = compare::evaluate(self.view, compare)?;
            compared.push(Compared { number: *number, level: *level, found, holds });
        }
        Ok(Evaluation { compared, ..evaluate_ops(self.view, self.state, self.version, part)? })
    }
}

/// The parts in the operations.
pub(crate) fn parts(operations: &Bytes) -> Result<Vec<Part>, Fault> {
    if !is_batch(operations) {
        return Ok(vec![Part::decode(operations.clone()).map_err(corrupt)?]);
    }
    let (_, parts) = decode_batch(operations.clone()).map_err(corrupt)?;
    Ok(parts.into_iter().map(|(_, part)| part).collect())
}

/// The parts that write in a commit at `revision`, in order, each with its lists and its own revision.
pub(crate) fn writes(
    operations: &Bytes,
    branch: &Bytes,
    revision: Revision,
) -> Result<Vec<(Part, Chosen, Revision)>, Fault> {
    if !is_batch(operations) {
        let part = Part::decode(operations.clone()).map_err(corrupt)?;
        return Ok(vec![(part, Chosen::decode(branch.clone()).map_err(corrupt)?, revision)]);
    }
    let branches = Branches::decode(branch.clone()).map_err(corrupt)?;
    let (_, parts) = decode_batch(operations.clone()).map_err(corrupt)?;
    let mut writes = Vec::with_capacity(parts.len());
    for (slot, part) in parts {
        if let Some(chosen) = branches.of(slot).map_err(corrupt)? {
            writes.push((part, chosen, Revision(revision.0.saturating_add(slot.into()))));
        }
    }
    Ok(writes)
}

/// The size of a batch, and the parts of its requests by slot.
fn decode_batch(operations: Bytes) -> Result<(u8, Vec<(u8, Part)>), DecodeError> {
    let BatchPart { size, requests, .. } = BatchPart::decode(operations)?;
    let parts = requests.into_iter().map(|(slot, part)| Ok((slot, Part::decode(part)?)));
    Ok((size, parts.collect::<Result<_, _>>()?))
}

fn corrupt(error: DecodeError) -> Fault {
    Fault::corrupt("a transaction that holds locks", error.to_string())
}
