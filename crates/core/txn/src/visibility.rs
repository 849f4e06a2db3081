//! What reads and watches may see of a partition that has open transactions.
//!
//! Invariant: a transaction commits at or above its prepare revision, so no write can appear below the lowest such
//! revision, `first_prepared`. From there on, only the keys in [`OpenWrites`] can still change.

use base::Revision;
use base::planted::{Defect, planted};
use bytes::Bytes;

use crate::footprint::{Footprint, Span};
use crate::record::Record;

/// The keys of a partition that open transactions may still write at or below some revision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct OpenWrites {
    /// Sorted.
    keys: Vec<Bytes>,
    ranges: Vec<Span>,
    last_prepared: Revision,
}

impl OpenWrites {
    /// The writes that a read at `revision` may miss. `open` has the prepare revision of each open transaction.
    pub fn at<'a>(revision: Revision, open: impl IntoIterator<Item = (Revision, &'a Footprint)>) -> Self {
        let mut writes = Self::default();
        for (prepared, footprint) in open.into_iter().filter(|(prepared, _)| !is_readable(Some(*prepared), revision)) {
            writes.last_prepared = writes.last_prepared.max(prepared);
            for span in &*footprint.exclusive {
                match span {
                    Span::Key(key) => writes.keys.push(key.clone()),
                    Span::Range(..) => writes.ranges.push(span.clone()),
                }
            }
        }
        writes.keys.sort_unstable();
        writes
    }

    /// [`Self::at`] for those of these records that are open.
    pub fn of_records<'a>(revision: Revision, records: impl IntoIterator<Item = &'a Record>) -> Self {
        let awaited = records.into_iter().filter(|record| !crate::planted::is_passed_by_reads(record));
        let open = awaited.filter_map(|record| record.open_at().zip(record.footprint()));
        Self::at(revision, open)
    }

    /// Whether a read of these keys must wait.
    #[must_use]
    pub fn overlaps(&self, read: &[Span]) -> bool {
        read.iter().any(|span| {
            let first = self.keys.get(self.keys.partition_point(|key| key < span.start()));
            let has_key = first.is_some_and(|key| match span {
                Span::Range(_, end) if !planted(Defect::ReadChecksFirstKey) => end.as_ref().is_none_or(|end| key < end),
                Span::Key(start) | Span::Range(start, _) => key == start,
            });
            has_key || self.ranges.iter().any(|range| range.overlaps(span))
        })
    }

    /// Once the partition is complete up to this revision, all these transactions have finished there.
    #[must_use]
    pub const fn last_prepared(&self) -> Revision {
        self.last_prepared
    }
}

/// Whether the whole partition may be read at `revision`, once its log is applied up to there.
#[must_use]
pub fn is_readable(first_prepared: Option<Revision>, revision: Revision) -> bool {
    first_prepared.is_none_or(|prepared| prepared > revision) || planted(Defect::ReadPastPrepared)
}

/// The revision up to which a partition at revision `newest` is complete. Watches receive changes up to it.
#[must_use]
pub fn complete_to(first_prepared: Option<Revision>, newest: Revision) -> Revision {
    match first_prepared {
        Some(prepared) if !planted(Defect::WatchPastPrepared) => newest.min(Revision(prepared.0 - 1)),
        _ => newest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_meets_exactly_the_exclusive_spans_that_were_prepared_up_to_its_revision() {
        let keys = ["a", "b", "c", "d"].map(Bytes::from);
        let ends = || keys.iter().cloned().map(Some).chain([None]);
        let ranges = keys.iter().flat_map(|start| ends().map(|end| Span::Range(start.clone(), end)));
        let spans: Vec<Span> = keys.iter().cloned().map(Span::Key).chain(ranges).collect();
        for (written, read) in spans.iter().flat_map(|written| spans.chunks(1).map(move |read| (written, read))) {
            let footprint = Footprint::new(spans.clone(), [written.clone(), Span::Key("".into())]);
            let waits = [4, 5].map(|at| OpenWrites::at(Revision(at), [(Revision(5), &footprint)]).overlaps(read));
            assert_eq!(waits, [false, written.overlaps(&read[0])], "{written:?} {read:?}");
        }
    }
}
