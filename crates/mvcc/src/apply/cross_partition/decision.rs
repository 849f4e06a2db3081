//! Decides a transaction or a batch from the votes of its participants.
//!
//! Invariant: the decision depends on nothing else, so recovery reaches the same one as the coordinator.

use bytes::Bytes;
use txn::Vote;

use super::evaluation::{Evaluation, choose_branches};
use crate::apply::legacy::batch::{Branches, is_batch, replay};

/// The branch that the participants are to write, or `None` if the transaction must abort.
#[must_use]
pub fn decide<'a>(votes: impl Iterator<Item = &'a Vote> + Clone) -> Option<Bytes> {
    let evaluations = votes.clone().map(|vote| &vote.evaluation);
    if evaluations.clone().any(|evaluation| is_batch(evaluation)) {
        let first = votes.map(|vote| vote.revision).max()?;
        return Some(Branches::encode(&replay(evaluations, first)?));
    }
    let evaluations: Vec<_> = evaluations.map(|it| Evaluation::decode(it.clone()).ok()).collect::<Option<_>>()?;
    choose_branches(&evaluations).ok().map(|chosen| chosen.encode())
}
