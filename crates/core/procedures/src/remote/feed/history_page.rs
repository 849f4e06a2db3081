//! Reads a page of history from several local replicas, for a call.
//!
//! Invariant: all parts end at the same revision, so the caller can use every change that it receives. The partition
//! that is furthest behind is read next, so one that has most of the events gets most of the budget.

use std::collections::{BTreeMap, BTreeSet};

use base::planted::{Defect, planted};
use base::{GroupId, Revision, limits};
use bytes::Bytes;
use mvcc::{Change, EventBudget, EventCache, EventQuery, Joined, ReadError, Reject};

use super::holder::{BUDGET, Replicas, open, read_error, unavailable};
use super::message::{History, Part, Request, deleted_sizes, size_of_change};
use crate::remote::{HolderError, LargePage};
use node::protocol::CallGrants;

/// The reads of a page, for each of its partitions. One read has that partition's share of the budget.
const READS_PER_PARTITION: usize = 2;

/// The deleted values that a call has reserved memory for, if they exceed a usual page.
pub(crate) fn large_page(body: &Bytes) -> Option<LargePage> {
    let (_, encoded) = CallGrants::split(body.clone()).ok()?;
    let grants = &body[..body.len() - encoded.len()];
    let Ok(Request::History(history)) = Request::decode(encoded) else { return None };
    let bytes = history.deleted_bytes_max.filter(|bytes| *bytes > BUDGET.bytes_max)?;
    let usual = Request::History(History { deleted_bytes_max: Some(BUDGET.bytes_max), ..history });
    Some(LargePage { bytes, usual_body: [grants, &usual.encode()].concat().into() })
}

/// Returns a part for each partition. Its keys must be complete up to `complete_to`, from before this call.
pub(super) fn read(
    replicas: &impl Replicas,
    cache: &EventCache,
    partitions: &[GroupId],
    history: &History,
    complete_to: Revision,
) -> Result<Vec<Part>, HolderError> {
    let deleted_bytes_max = history.deleted_bytes_max.unwrap_or(usize::MAX).min(cache.response_bytes_max());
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
        let read = cache.events(&[partitions[at]], &view, &query, share, deleted_bytes_max);
        if matches!(read, Err(ReadError::Reject(Reject::TooMuchToRead))) {
            if from == history.query.from {
                return withhold(replicas, cache, partitions, history);
            }
            unread.insert((from, at));
            break;
        }
        let read = read.map_err(read_error)?;
        unread.insert((read.next, at));
        page.add(at, read.changes, bytes_max, deleted_bytes_max);
        if page.until < history.query.from {
            return withhold(replicas, cache, partitions, history);
        }
        if page.bytes > limits::RESPONSE_BYTES_MAX {
            return Err(HolderError::Exhausted("sinew: the events of a revision exceed the response limit".to_owned()));
        }
    }
    let slowest = if planted(Defect::HistoryClaimsUnread) { unread.last() } else { unread.first() };
    let through = slowest.map_or(page.until, |(next, _)| page.until.min(Revision(next.0 - 1)));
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

/// The parts of a page whose first revision deletes too many values. They have its size, so that the caller can reserve
/// memory. If no reservation would help, they are a gap, which cancels the watch.
fn withhold(
    replicas: &impl Replicas,
    cache: &EventCache,
    partitions: &[GroupId],
    history: &History,
) -> Result<Vec<Part>, HolderError> {
    let revision = history.query.from;
    let empty = Part::empty(Revision(revision.0 - 1));
    let mut parts = Vec::new();
    let mut total = 0;
    for partition in partitions {
        let (view, state) = open(replicas, *partition)?;
        if state.is_sealed() {
            return Err(unavailable());
        }
        if revision < state.compacted {
            parts.push(Part { through: Revision(state.compacted.0 - 1), changes: None, ..empty });
            continue;
        }
        let view = Joined::new(vec![view], revision).map_err(read_error)?;
        let bytes = cache.deleted_bytes(&[*partition], &view, &history.query).map_err(read_error)?;
        total += bytes;
        if history.deleted_bytes_max.is_none() || total > cache.response_bytes_max() {
            return Ok(vec![Part { through: revision, changes: None, ..empty }; partitions.len()]);
        }
        parts.push(Part { withheld_bytes: Some(bytes), ..empty.clone() });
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
    /// Adds changes, and drops the revisions after the one that fills the page. The page also ends before a
    /// revision whose partitions together delete too many values, of which one may have any size.
    fn add(&mut self, at: usize, changes: Vec<Change>, bytes_max: usize, deleted_bytes_max: usize) {
        for change in changes {
            self.bytes += size_of_change(&change);
            let revision = change.revision;
            let joined = self.revisions.entry(revision).or_default();
            joined.push((at, change));
            let sizes = joined.iter().flat_map(|(_, change)| deleted_sizes(change));
            if sizes.skip(1).sum::<usize>() > deleted_bytes_max {
                self.end_before(revision);
                break;
            }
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

    fn end_before(&mut self, revision: Revision) {
        for (_, change) in self.revisions.split_off(&revision).into_values().flatten() {
            self.bytes -= size_of_change(&change);
        }
        self.until = Revision(revision.0 - 1);
    }
}

/// Each page of history has exactly the changes of its revisions, however unevenly the holders have been read ahead.
#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use base::planted::plant;
    use base::{Defect, Instant, Prng, Revision};
    use futures_util::FutureExt as _;
    use mvcc::{EventBudget, EventQuery, State};
    use watch_hub::{Config, Create, Hub, Interest, PageRead, Source, StreamId};

    use super::super::page;
    use super::super::test_cluster::{Cluster, HOLDERS, PARTITIONS};
    use crate::remote::Holders;

    const SEEDS: u64 = 100;

    /// The first read of a watch of all keys and revisions.
    pub(in super::super) fn first_read(until: Revision, budget: EventBudget) -> PageRead {
        let mut hub = Hub::with_interests(Config {
            progress_interval: Duration::from_secs(3600),
            watchers_per_stream_max: 1,
            recent_bytes_max: 1000,
            pending_max: 1,
            budget,
            seed: 0,
        });
        let create = Create { key: "a".into(), range_end: "e".into(), start: Revision(1), ..Create::default() };
        hub.open(StreamId(0), Instant::default());
        hub.create_in(&Source::All, StreamId(0), &create, &State { revision: until, ..State::FRESH }, until);
        let Some(Interest::Added { watcher, source, span, .. }) = hub.take_interests().into_iter().next() else {
            panic!("the watch was not created");
        };
        let query = EventQuery { span, from: create.start, prev_kv: false };
        PageRead { watcher, source, until, query, budget, reserved_bytes: None }
    }

    fn check(seed: u64) -> Result<(), String> {
        let cluster = Cluster::new();
        let host = cluster.host();
        let mut prng = Prng::new(seed);
        let table =
            PARTITIONS.into_iter().map(|partition| (partition, vec![HOLDERS[prng.below(2) as usize]])).collect();
        host.locator.borrow_mut().update(Holders::Table(table));
        let mut writes = Vec::new();
        for _ in 0..60 {
            let keys = [&["a"][..], &["b"], &["c"], &["b", "c"]][prng.below(4) as usize];
            let revision = cluster.write_value(keys, &vec![0; prng.below(300) as usize].into());
            writes.extend(keys.iter().map(|key| (revision, key.as_bytes())));
        }
        let budget = EventBudget { events_max: 1 + prng.below(6) as usize, bytes_max: 1 + prng.below(2000) as usize };
        let mut read = first_read(cluster.oracle.get(), budget);
        while read.query.from <= read.until {
            let page = page(&host, 0, &read).now_or_never().expect("all holders respond").unwrap().unwrap();
            let revisions = read.query.from..page.next;
            let events = page.changes.iter().flat_map(|change| &change.events);
            let events: Vec<_> = events.map(|event| (event.kv.mod_revision, &event.kv.key[..])).collect();
            if revisions.is_empty() || !writes.iter().filter(|(revision, _)| revisions.contains(revision)).eq(&events) {
                return Err(format!("seed {seed}: {events:?} for {revisions:?}"));
            }
            // Nothing obliges a reader to continue where the last page has ended.
            if prng.below(8) > 0 {
                read.query.from = page.next;
            }
        }
        Ok(())
    }

    #[test]
    fn pages_have_exactly_the_changes_of_their_revisions() {
        (0..SEEDS).try_for_each(check).unwrap();
    }

    #[test]
    fn planted_defects_are_found() {
        for defect in [
            Defect::HistoryPassesSlowest,
            Defect::HistoryClaimsUnread,
            Defect::HistoryRevisionSplit,
            Defect::BacklogOfOtherPage,
        ] {
            plant(Some(defect));
            let result = (0..SEEDS).try_for_each(check);
            plant(None);
            assert!(result.is_err(), "{defect:?} was not found");
        }
    }
}
