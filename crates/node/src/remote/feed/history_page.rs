//! Reads a page of history from several local replicas, for a call.
//!
//! Invariant: all parts end at the same revision, so the caller can use every change that it receives. The partition
//! that is furthest behind is read next, so one that has most of the events gets most of the budget.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, Revision, limits};
use mvcc::{Change, EventBudget, EventQuery, Joined};

use super::holder::{BUDGET, Replicas, open, read_error, unavailable};
use super::message::{History, Part, size_of_change};
use crate::remote::HolderError;

/// The reads of a page, for each of its partitions. One read has that partition's share of the budget.
const READS_PER_PARTITION: usize = 2;

/// Returns a part for each partition. All of them must be complete up to `complete_to`, from before this call.
pub(super) fn read(
    replicas: &impl Replicas,
    partitions: &[GroupId],
    history: &History,
    complete_to: Revision,
) -> Result<Vec<Part>, HolderError> {
    let bytes_max = history.budget.bytes_max.clamp(1, BUDGET.bytes_max);
    let share = EventBudget {
        events_max: history.budget.events_max.min(BUDGET.events_max) / partitions.len().max(1),
        bytes_max: bytes_max / partitions.len().max(1),
    };
    let mut parts = vec![Part::empty(Revision(history.query.from.0 - 1)); partitions.len()];
    let mut page = Collected { revisions: BTreeMap::new(), bytes: 0, until: history.until.min(complete_to) };
    let mut unread: BTreeSet<(Revision, usize)> = (0..partitions.len()).map(|at| (history.query.from, at)).collect();
    for _ in 0..READS_PER_PARTITION * partitions.len() {
        let Some((from, at)) = unread.pop_first().filter(|(from, _)| *from <= page.until) else { break };
        let (view, state) = open(replicas, partitions[at])?;
        if state.is_sealed() {
            return Err(unavailable());
        }
        if from < state.compacted {
            parts[at].through = Revision(state.compacted.0 - 1);
            parts[at].changes = None;
            continue;
        }
        let view = Joined::new(vec![view], page.until).map_err(read_error)?;
        let query = EventQuery { from, ..history.query.clone() };
        let read = replicas.event_cache().events(&[partitions[at]], &view, &query, share).map_err(read_error)?;
        unread.insert((read.next, at));
        page.add(at, read.changes, bytes_max);
        if page.bytes > limits::RESPONSE_BYTES_MAX {
            return Err(HolderError::Exhausted("sinew: the events of a revision exceed the response limit".to_owned()));
        }
    }
    let through = unread.first().map_or(page.until, |(next, _)| page.until.min(Revision(next.0 - 1)));
    for part in parts.iter_mut().filter(|part| part.changes.is_some()) {
        part.through = part.through.max(through);
    }
    for (at, change) in page.revisions.into_values().flatten().take_while(|(_, change)| change.revision <= through) {
        if let Some(changes) = &mut parts[at].changes {
            changes.push(change);
        }
    }
    Ok(parts)
}

/// The changes that have been read, each with the position of its partition.
struct Collected {
    revisions: BTreeMap<Revision, Vec<(usize, Change)>>,
    bytes: usize,
    /// The page ends here at the latest.
    until: Revision,
}

impl Collected {
    /// Adds changes, and drops the revisions after the one that fills the page.
    fn add(&mut self, at: usize, changes: Vec<Change>, bytes_max: usize) {
        for change in changes {
            self.bytes += size_of_change(&change);
            self.revisions.entry(change.revision).or_default().push((at, change));
        }
        while self.bytes >= bytes_max
            && let Some(last) = self.revisions.last_entry()
        {
            self.until = *last.key();
            let earlier_bytes = self.bytes - last.get().iter().map(|(_, change)| size_of_change(change)).sum::<usize>();
            if earlier_bytes < bytes_max {
                break;
            }
            last.remove();
            self.bytes = earlier_bytes;
        }
    }
}
