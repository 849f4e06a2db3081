//! Decides a transaction from the votes of its participants.
//!
//! Invariant: the decision depends on nothing else, so recovery reaches the same one as the coordinator.

use bytes::Bytes;
use txn::Vote;

use super::evaluation::{Evaluation, choose_branches};
use crate::apply::legacy::batch;

/// The branch that the participants are to write, or `None` if the transaction must abort.
#[must_use]
pub fn decide<'a>(votes: impl Iterator<Item = &'a Vote> + Clone) -> Option<Bytes> {
    let evaluations = votes.clone().map(|vote| &vote.evaluation);
    if evaluations.clone().any(|evaluation| batch::is_batch(evaluation)) {
        return batch::decide(votes);
    }
    let evaluations: Vec<_> = evaluations.map(|it| Evaluation::decode(it.clone()).ok()).collect::<Option<_>>()?;
    choose_branches(&evaluations).ok().map(|chosen| chosen.encode())
}
