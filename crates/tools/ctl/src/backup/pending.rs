//! Collects what the next segment will contain, and decides when it is due.
//!
//! Invariant: a segment gets whole revisions, and only marks whose revisions it has. Memory is bounded by the size of a
//! segment plus that of one revision.

use std::collections::{BTreeMap, VecDeque};

use api::mvccpb::Event;
use api::sinew::v1::{ImportUsersRequest, ImportedLease};
use archive::{Mark, Segment, Settings};
use connect::follow::{Update, revision_of};
use prost::Message as _;

/// A segment is closed when its events take this much memory.
const SEGMENT_BYTES: usize = 16 << 20;

/// What was polled from the cluster. It outlasts a connection.
#[derive(Default)]
pub(super) struct Polled {
    /// The marks that no stored segment has yet, oldest first.
    pub(super) marks: VecDeque<Mark>,
    /// The TTL of each lease.
    pub(super) leases: BTreeMap<i64, i64>,
    /// The users and roles, if they have ever changed.
    pub(super) users: Option<ImportUsersRequest>,
    /// The limits and the settings of automatic partitions, for a standby that follows the archive.
    pub(super) settings: Option<Settings>,
}

/// The events that have arrived and are not stored yet.
pub(super) struct Pending {
    /// All events up to this revision have arrived.
    complete: i64,
    events: Vec<Event>,
    bytes: usize,
    /// The leases as of the last segment, if this process has written that.
    recorded_leases: Option<BTreeMap<i64, i64>>,
    /// Likewise the settings.
    recorded_settings: Option<Settings>,
    /// The revision of the cluster when the watch began.
    backlog_end: i64,
}

impl Pending {
    pub(super) const fn after(revision: i64, backlog_end: i64) -> Self {
        Self {
            complete: revision,
            events: Vec::new(),
            bytes: 0,
            recorded_leases: None,
            recorded_settings: None,
            backlog_end,
        }
    }

    /// Whether the polls are about as old as the events. Otherwise leases would end, and users change, too early.
    fn is_current(&self, polled: &Polled) -> bool {
        self.complete >= self.backlog_end
            && polled.marks.iter().rev().nth(1).is_none_or(|it| it.revision <= self.complete)
    }

    pub(super) const fn complete(&self) -> i64 {
        self.complete
    }

    pub(super) fn push(&mut self, update: Update) {
        // A watch begins with the events of the last stored revision.
        for event in update.events.into_iter().filter(|event| revision_of(event) > self.complete) {
            self.bytes += bytes_of(&event);
            self.events.push(event);
        }
        self.complete = self.complete.max(update.complete);
    }

    fn has_whole_revision(&self) -> bool {
        self.events.first().is_some_and(|event| revision_of(event) <= self.complete)
    }

    /// Whether a segment must be closed before its time.
    pub(super) fn is_full(&self) -> bool {
        self.bytes >= SEGMENT_BYTES && self.has_whole_revision()
    }

    /// The leases that events name.
    pub(super) fn named_leases(&self) -> impl Iterator<Item = i64> {
        self.events.iter().filter_map(|event| event.kv.as_ref()).map(|pair| pair.lease).filter(|lease| *lease != 0)
    }

    /// Whether the segment `next` would record more than the passing of time.
    pub(super) fn has_changes(&self, next: &Segment, polled: &Polled) -> bool {
        self.has_whole_revision()
            || self.marks(next, polled).last().is_some_and(|mark| mark.revision > next.last_mark().revision)
            || self.is_current(polled)
                && (self.recorded_leases.as_ref() != Some(&polled.leases)
                    || self.recorded_settings != polled.settings
                    || newer_users(next, polled).is_some())
    }

    /// Whether it would record even that.
    pub(super) fn has_marks(&self, next: &Segment, polled: &Polled) -> bool {
        !self.marks(next, polled).is_empty()
    }

    /// Moves what is complete into the empty segment `next`.
    pub(super) fn close(&mut self, mut next: Segment, polled: &Polled) -> Segment {
        let incomplete = self.events.split_off(self.events.partition_point(|it| revision_of(it) <= self.complete));
        self.bytes = incomplete.iter().map(bytes_of).sum();
        (next.events, next.through) = (std::mem::replace(&mut self.events, incomplete), self.complete);
        next.marks.extend(self.marks(&next, polled));

        let is_recorded = |id, ttl| self.recorded_leases.as_ref().is_some_and(|it| it.get(id) == Some(ttl));
        let changed = polled.leases.iter().filter(|(id, ttl)| !is_recorded(id, ttl));
        next.leases = changed.map(|(&id, &ttl)| ImportedLease { id, ttl }).collect();
        if !self.is_current(polled) {
            self.recorded_leases.iter_mut().for_each(|recorded| recorded.extend(&polled.leases));
            return next;
        }
        let recorded = self.recorded_leases.replace(polled.leases.clone());
        next.has_all_leases = recorded.is_none();
        next.ended_leases =
            recorded.unwrap_or_default().into_keys().filter(|id| !polled.leases.contains_key(id)).collect();
        if self.recorded_settings != polled.settings {
            (self.recorded_settings, next.settings) = (polled.settings.clone(), polled.settings.clone());
        }
        if let Some(users) = newer_users(&next, polled) {
            (next.auth_revision, next.auth_enabled) = (users.auth_revision, users.auth_enabled);
            next.users = Some(users.clone());
        }
        next
    }

    /// The marks that can follow those of `next`. If the clock was set back, times repeat instead of decreasing.
    fn marks(&self, next: &Segment, polled: &Polled) -> Vec<Mark> {
        let (mut last, mut marks) = (next.last_mark(), Vec::new());
        for mark in polled.marks.iter().filter(|mark| mark.revision <= self.complete) {
            if follows(*mark, last) {
                last = Mark { unix_ms: mark.unix_ms.max(last.unix_ms), revision: mark.revision };
                marks.push(last);
            }
        }
        marks
    }
}

/// Whether a mark adds anything to the `last` one.
pub(super) fn follows(mark: Mark, last: Mark) -> bool {
    (mark.revision, mark.unix_ms) > (last.revision, last.unix_ms)
}

fn bytes_of(event: &Event) -> usize {
    size_of::<Event>() + event.encoded_len()
}

fn newer_users<'a>(next: &Segment, polled: &'a Polled) -> Option<&'a ImportUsersRequest> {
    polled.users.as_ref().filter(|users| {
        users.auth_revision >= next.auth_revision
            && (users.auth_revision, users.auth_enabled) != (next.auth_revision, next.auth_enabled)
    })
}

#[cfg(test)]
mod tests {
    use api::mvccpb::KeyValue;

    use super::*;

    fn update(revisions: &[i64], complete: i64, value_bytes: usize) -> Update {
        let pair = |mod_revision| KeyValue { mod_revision, value: vec![0; value_bytes].into(), ..KeyValue::default() };
        let events = revisions.iter().map(|revision| Event { kv: Some(pair(*revision)), ..Event::default() });
        Update { events: events.collect(), complete }
    }

    fn mark((unix_ms, revision): (u64, i64)) -> Mark {
        Mark { unix_ms, revision }
    }

    fn next() -> Segment {
        Segment { sequence: 2, chain: 1, after: 5, through: 5, marks: vec![mark((50, 5))], ..Segment::default() }
    }

    #[test]
    fn a_segment_ends_at_a_whole_revision_however_large_the_next_one_is() {
        let (mut pending, polled) = (Pending::after(5, 5), Polled::default());
        pending.push(update(&[5, 6], 5, SEGMENT_BYTES));
        assert!(!pending.is_full());
        pending.push(update(&[6, 7], 6, 1));
        assert!(pending.is_full());
        let revisions =
            |segment: Segment| (segment.events.iter().map(revision_of).collect::<Vec<_>>(), segment.through);
        assert_eq!(revisions(pending.close(next(), &polled)), (vec![6, 6], 6));
        assert!(!pending.has_changes(&next(), &polled));
        pending.push(update(&[7], 9, 1));
        assert_eq!(revisions(pending.close(next(), &polled)), (vec![7, 7], 9));
    }

    #[test]
    fn marks_never_decrease_and_wait_for_their_revisions() {
        let marks = [(40, 5), (60, 4), (70, 5), (20, 6), (80, 7), (90, 8)].map(mark).into();
        let segment = Pending::after(7, 7).close(next(), &Polled { marks, ..Polled::default() });
        assert_eq!(segment.marks, [(50, 5), (70, 5), (70, 6), (80, 7)].map(mark));
    }

    #[test]
    fn the_first_segment_lists_all_leases_and_later_ones_the_changes() {
        let mut pending = Pending::after(5, 6);
        let mut check = |complete, leases: &[(i64, i64)]| {
            pending.push(update(&[], complete, 0));
            let segment =
                pending.close(next(), &Polled { leases: leases.iter().copied().collect(), ..Polled::default() });
            (segment.has_all_leases, segment.leases.iter().map(|it| it.id).collect::<Vec<_>>(), segment.ended_leases)
        };
        assert_eq!(check(5, &[(1, 60)]), (false, vec![1], vec![]), "no lease ends before the backlog does");
        assert_eq!(check(6, &[(1, 60), (2, 60)]), (true, vec![1, 2], vec![]));
        assert_eq!(check(6, &[(2, 60), (3, 60)]), (false, vec![3], vec![1]));
    }
}
