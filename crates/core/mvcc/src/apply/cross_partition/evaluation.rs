//! The evaluation of one partition's part of a cross-partition transaction, and the branches that all of them choose.
//!
//! Invariant: the branches that run depend only on the evaluations of all parts, so every node that has them makes the
//! same choice. A transaction that cannot run is rejected before any partition writes.

use std::collections::{BTreeMap, BTreeSet};

use base::codec::put_varint;
use base::{DecodeError, Reader};
use bytes::Bytes;
use smallvec::SmallVec;

use super::part::{Part, failure_of, success_of};
use super::reads::Reads;
use crate::model::reject::Reject;

/// What one partition read and compared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Evaluation {
    /// As in the [`Part`].
    pub(crate) nested_in: Vec<u32>,
    pub(crate) compared: Vec<Compared>,
    pub(crate) refused: Vec<Refused>,
    /// `None` if the response may need pairs that are not here. A stored vote has none.
    pub(crate) reads: Option<Reads>,
}

impl Default for Evaluation {
    fn default() -> Self {
        Self { nested_in: Vec::new(), compared: Vec::new(), refused: Vec::new(), reads: Some(Reads::default()) }
    }
}

/// A list that cannot run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refused {
    pub(crate) list: u32,
    /// Only if this one runs before it.
    pub(crate) after: Option<u32>,
    pub(crate) reject: Reject,
}

/// The result of a compare in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Compared {
    pub(crate) number: u32,
    pub(crate) level: u32,
    /// There are keys to compare.
    pub(crate) found: bool,
    /// All of them pass; or a missing key would, if there are none.
    pub(crate) holds: bool,
}

/// The lists of operations that run, in ascending order: one for each nesting level that is reached.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Chosen(SmallVec<u32, 4>);

impl Chosen {
    pub(crate) fn contains(&self, list: u32) -> bool {
        self.0.binary_search(&list).is_ok()
    }

    /// Encodes it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.0.len());
        for list in &self.0 {
            put_varint(&mut out, u64::from(*list));
        }
        out.into()
    }

    /// Reads all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let mut lists = SmallVec::new();
        while reader.remaining() > 0 {
            lists.push(reader.read("list of operations")?);
        }
        lists.sort_unstable();
        Ok(Self(lists))
    }
}

/// Chooses the lists of operations that run, from the evaluations of all parts.
///
/// # Errors
/// A chosen list cannot run, so nothing must be written.
pub fn choose_branches<'a>(evaluations: impl IntoIterator<Item = &'a Evaluation>) -> Result<Chosen, Reject> {
    let evaluations: SmallVec<&Evaluation, 4> = evaluations.into_iter().collect();
    // A range over several partitions passes if all its keys pass, whichever partition holds them.
    let mut compares: BTreeMap<u32, Compared> = BTreeMap::new();
    for next in evaluations.iter().flat_map(|evaluation| &evaluation.compared) {
        let joined = compares.entry(next.number).or_insert(*next);
        (joined.found, joined.holds) = match (joined.found, next.found) {
            (true, false) => (true, joined.holds),
            (false, true) => (true, next.holds),
            (found, _) => (found, joined.holds && next.holds),
        };
    }
    let failed: BTreeSet<u32> =
        compares.values().filter(|compare| !compare.holds).map(|compare| compare.level).collect();
    let list_of = |level: u32| if failed.contains(&level) { failure_of(level) } else { success_of(level) };
    let mut chosen = Chosen::default();
    chosen.0.push(list_of(0));
    let nested_in = evaluations.first().map_or(&[][..], |evaluation| &evaluation.nested_in);
    for (level, within) in (1..).zip(nested_in) {
        if chosen.contains(*within) {
            chosen.0.push(list_of(level));
        }
    }
    let refused = evaluations.iter().flat_map(|evaluation| &evaluation.refused);
    let applies =
        |refused: &&Refused| chosen.contains(refused.list) && refused.after.is_none_or(|after| chosen.contains(after));
    // A part that was not evaluated has compared nothing, so the other rejects may concern the wrong lists.
    let was_evaluated = |refused: &&Refused| {
        !matches!(refused.reject, Reject::OldAuthRevision | Reject::Moved | Reject::RecordExpired | Reject::RecordUsed)
    };
    match refused.filter(applies).min_by_key(was_evaluated) {
        Some(refused) => Err(refused.reject),
        None => Ok(chosen),
    }
}

impl Evaluation {
    /// The part cannot run, whichever lists are chosen.
    pub(crate) fn refusing(part: &Part, reject: Reject) -> Self {
        let lists = [success_of(0), failure_of(0)];
        let refused = lists.map(|list| Refused { list, after: None, reject }).into();
        Self { nested_in: part.nested_in.clone(), refused, ..Self::default() }
    }

    /// That of a partition whose keys have moved to others.
    #[must_use]
    pub fn moved() -> Self {
        Self::refusing(&Part::default(), Reject::Moved)
    }

    /// That of a partition whose leader may lack the space for the transaction.
    #[must_use]
    pub fn no_space() -> Self {
        Self::refusing(&Part::default(), Reject::NoSpace)
    }
}
