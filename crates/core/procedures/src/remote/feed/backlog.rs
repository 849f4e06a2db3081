//! The history that holders have returned for one reader, and that no page has taken yet.
//!
//! Invariant: it has every change of a partition from the next page up to that partition's cursor, and requests only
//! what follows the cursor. So no change is fetched twice, however unevenly the partitions advance.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use mvcc::{Change, Event, EventBudget, EventPage, EventQuery};

use super::message::{History, Part, deleted_sizes, size_of_change};

/// The memory of a change beyond its pairs, roughly.
const CHANGE_OVERHEAD_BYTES: usize = size_of::<Event>();

#[derive(Debug)]
struct Cursor {
    through: Revision,
    /// The size of the partition's changes in the backlog.
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Backlog {
    /// That of the next page.
    query: EventQuery,
    cursors: BTreeMap<GroupId, Cursor>,
    /// Within a revision, one partition follows the other, as in a hub.
    changes: BTreeMap<(Revision, GroupId), Change>,
}

impl Backlog {
    pub(super) fn new(partitions: &[GroupId], query: &EventQuery) -> Self {
        let from = query.from.max(Revision(1));
        let cursor = |partition: &GroupId| (*partition, Cursor { through: Revision(from.0 - 1), bytes: 0 });
        let cursors = partitions.iter().map(cursor).collect();
        Self { query: EventQuery { from, ..query.clone() }, cursors, changes: BTreeMap::new() }
    }

    /// Whether its next page is the one of this query.
    pub(super) fn continues_with(&self, partitions: &[GroupId], query: &EventQuery) -> bool {
        (self.query == *query || planted(Defect::BacklogOfOtherPage)) && self.cursors.keys().eq(partitions)
    }

    /// The first revision of the next page.
    pub(super) const fn next(&self) -> Revision {
        self.query.from
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.cursors.values().map(|cursor| cursor.bytes).sum::<usize>() + self.changes.len() * CHANGE_OVERHEAD_BYTES
    }

    /// Whether the next page has to wait for a holder.
    pub(super) fn needs_calls(&self, until: Revision) -> bool {
        self.query.from <= until && self.complete_to(until) < self.query.from
    }

    /// The requests that refill it to about `window`. They include the partitions that have used half of their share,
    /// which would otherwise each cost a round trip soon. The bytes of a request are those for one of its partitions.
    pub(super) fn requests(&self, until: Revision, window: EventBudget) -> Vec<(Vec<GroupId>, History)> {
        let budget = EventBudget { bytes_max: window.bytes_max.div_ceil(self.cursors.len().max(1)), ..window };
        let mut by_start: BTreeMap<Revision, Vec<GroupId>> = BTreeMap::new();
        for (partition, cursor) in self.cursors.iter().filter(|(_, cursor)| cursor.through < until) {
            by_start.entry(Revision(cursor.through.0 + 1)).or_default().push(*partition);
        }
        let mut requests = Vec::new();
        for (from, partitions) in by_start {
            let bytes: usize = partitions.iter().map(|partition| self.cursors[partition].bytes).sum();
            if bytes / partitions.len() <= budget.bytes_max / 2 {
                let query = EventQuery { from, ..self.query.clone() };
                requests.push((partitions, History { query, until, budget, deleted_bytes_max: None }));
            }
        }
        requests
    }

    /// Adds one response, which has no gap. Its parts end at the same revision, so one call can continue them all.
    pub(super) fn receive(&mut self, parts: Vec<(GroupId, Part)>) {
        for (partition, part) in parts {
            let cursor = self.cursors.get_mut(&partition).expect("only its own partitions are requested");
            cursor.through = part.through;
            for mut change in part.changes.into_iter().flatten() {
                change.events.shrink_to_fit();
                cursor.bytes += size_of_change(&change);
                self.changes.insert((change.revision, partition), change);
            }
        }
    }

    /// The size of the values that the next revision deletes, if one of these responses withholds it. They have all
    /// partitions that lack the revision, because those share one request.
    pub(super) fn withheld_bytes(&self, responses: &[Vec<(GroupId, Part)>]) -> Option<usize> {
        let revision = self.query.from;
        let parts = || responses.iter().flatten().map(|(_, part)| part).filter(|part| part.after < revision);
        let withheld = parts().filter_map(|part| part.withheld_bytes).reduce(usize::saturating_add)?;
        let received = parts().flat_map(|part| part.changes.iter().flatten()).chain(self.changes.values());
        let sizes = received.filter(|change| change.revision == revision).flat_map(deleted_sizes);
        Some(sizes.fold(withheld, usize::saturating_add))
    }

    /// Takes the whole revisions that all partitions have reached, as far as the budget allows.
    pub(super) fn take_page(&mut self, until: Revision, budget: EventBudget) -> EventPage {
        let next = self.query.from.max(Revision(self.complete_to(until).0 + 1));
        let mut page = EventPage::empty(next, until);
        let mut count = 0;
        let mut bytes = 0;
        while let Some(first) = self.changes.first_entry().filter(|first| first.key().0 < next) {
            let (revision, partition) = *first.key();
            let begun = page.changes.last_mut().filter(|last| last.revision == revision);
            let may_end = begun.is_none() || planted(Defect::HistoryRevisionSplit);
            if may_end && (count >= budget.events_max.max(1) || bytes >= budget.bytes_max.max(1)) {
                page.next = revision;
                break;
            }
            let change = first.remove();
            let size = size_of_change(&change);
            self.cursors.get_mut(&partition).expect("every change has a cursor").bytes -= size;
            count += change.events.len();
            bytes += size;
            match begun {
                Some(begun) => begun.events.extend(change.events),
                None => page.changes.push(change),
            }
        }
        self.query.from = page.next;
        page
    }

    fn complete_to(&self, until: Revision) -> Revision {
        let choose = if planted(Defect::HistoryPassesSlowest) { Ord::max } else { Ord::min };
        self.cursors.values().map(|cursor| cursor.through).reduce(choose).map_or(until, |through| until.min(through))
    }
}

#[cfg(test)]
mod tests {
    use mvcc::{EventKind, KeyValue, Span};

    use super::*;

    const UNTIL: Revision = Revision(20);
    const BUDGET: EventBudget = EventBudget { events_max: 2, bytes_max: 3 * size_of::<KeyValue>() };

    /// The version of each pair is its partition.
    fn part(partition: u8, revisions: &[i64], through: i64) -> (GroupId, Part) {
        let kv = KeyValue { version: partition.into(), ..KeyValue::default() };
        let event = Event { kind: EventKind::Put, kv, prev_kv: None };
        let change = |revision: &i64| Change { revision: Revision(*revision), events: vec![event.clone()] };
        let changes = Some(revisions.iter().map(change).collect());
        (GroupId(partition.into()), Part { through: Revision(through), changes, ..Part::empty(Revision(0)) })
    }

    /// The revision and the partition of each event.
    fn page(backlog: &mut Backlog) -> Vec<(i64, i64)> {
        let changes = backlog.take_page(UNTIL, BUDGET).changes;
        changes
            .iter()
            .flat_map(|change| change.events.iter().map(|event| (change.revision.0, event.kv.version)))
            .collect()
    }

    #[test]
    fn pages_have_whole_revisions_and_only_the_holder_that_is_behind_is_called_again() {
        let query = EventQuery { span: Span::all(), from: Revision(1), prev_kv: false };
        let mut backlog = Backlog::new(&[1, 2, 3].map(GroupId), &query);
        backlog.receive(vec![part(1, &[2, 3], 6), part(3, &[3, 5], 6)]);
        backlog.receive(vec![part(2, &[3, 7, 12], 15)]);
        assert_eq!(page(&mut backlog), [(2, 1), (3, 1), (3, 2), (3, 3)]);
        assert!(!backlog.needs_calls(UNTIL));
        assert_eq!(page(&mut backlog), [(5, 3)]);
        assert!(backlog.needs_calls(UNTIL));

        let [(partitions, request)] = backlog.requests(UNTIL, BUDGET).try_into().unwrap();
        assert_eq!(partitions, [1, 3].map(GroupId));
        assert_eq!(request.query.from, Revision(7));
        backlog.receive(vec![part(1, &[8], 20), part(3, &[], 20)]);
        assert_eq!(page(&mut backlog), [(7, 2), (8, 1)]);
        assert_eq!(page(&mut backlog), [(12, 2)]);
        assert_eq!(backlog.memory_bytes(), 0);
    }
}
