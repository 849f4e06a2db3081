//! Watches where there are several partitions, each rule by itself.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use base::{Defect, GroupId, Instant, Revision};
use mvcc::{Change, Event, EventBudget, EventKind, KeyValue, Span, State};
use watch_hub::{Config, Create, Hub, KeyMap, NO_WATCH, Next, Query, ResponseKind, Source, StreamId};

const STREAM: StreamId = StreamId(1);
const FIRST: GroupId = GroupId(1);
const SECOND: GroupId = GroupId(2);
const NOW: Instant = Instant(0);

fn hub() -> Hub {
    open(Hub::over_partitions)
}

fn open(new: fn(Config) -> Hub) -> Hub {
    let mut hub = new(Config {
        progress_interval: Duration::from_secs(600),
        watchers_per_stream_max: 10,
        recent_bytes_max: 100_000,
        pending_max: 100,
        budget: EventBudget { events_max: 100, bytes_max: 10_000 },
        seed: 1,
    });
    hub.open(STREAM, NOW);
    hub
}

/// Watches this key from now on, at revision 9.
fn watch(hub: &mut Hub, source: &Source, key: &'static str, range_end: &'static str) {
    let state = State { revision: Revision(9), compacted: Revision(3), ..State::FRESH };
    let create = Create { key: key.into(), range_end: range_end.into(), ..Create::default() };
    hub.create_in(source, STREAM, &create, &state, state.revision);
}

/// A key is put, in a partition that was at `before`.
fn put(hub: &mut Hub, partition: GroupId, before: i64, revision: i64, key: &'static str) {
    let kv = KeyValue { key: key.into(), mod_revision: Revision(revision), ..KeyValue::default() };
    let events = vec![Event { kind: EventKind::Put, kv, prev_kv: None }];
    let change = Arc::new(Change { revision: Revision(revision), events });
    hub.applied_in(partition, Revision(before), Revision(revision), Some(&[change]));
}

/// What the client is sent now: the watch, and the revisions of events or the one of progress.
fn drain(hub: &mut Hub) -> Vec<(i64, Vec<i64>)> {
    let mut found = Vec::new();
    while let Next::Response(response) = hub.next(STREAM) {
        match response.kind {
            ResponseKind::Events { events, .. } => {
                found.push((response.id, events.iter().map(|event| event.kv.mod_revision.0).collect()));
            }
            ResponseKind::Progress => found.push((response.id, vec![response.revision.0])),
            _ => {}
        }
    }
    found
}

fn queries(hub: &mut Hub) -> Vec<Query> {
    std::iter::from_fn(|| hub.next_query()).collect()
}

fn groups(query: &Query) -> Vec<GroupId> {
    query.groups(&[FIRST, SECOND])
}

fn complete_queries(hub: &mut Hub, revision: i64) {
    for query in queries(hub) {
        hub.complete_query(&query, Some(Revision(revision)), NOW);
    }
}

/// Group 0 has been split: the key `a` is in the first partition, and all others are in the second.
struct TwoTargets;

impl KeyMap for TwoTargets {
    fn predecessors(&self) -> Vec<GroupId> {
        vec![GroupId::META]
    }

    fn successors(&self, _: GroupId) -> Vec<GroupId> {
        vec![FIRST, SECOND]
    }

    fn source_of(&self, span: &Span, _: Revision) -> Source {
        match span {
            Span::Key(key) => Source::Partition(if key == "a" { FIRST } else { SECOND }),
            Span::Range(..) | Span::From(_) => Source::All,
        }
    }
}

fn split(hub: &mut Hub, cursor: i64) {
    hub.start_interests();
    hub.switch(&TwoTargets, &[FIRST, SECOND].map(|target| (target, Revision(cursor))).into());
}

/// How many of ten events a watch of the first partition gets while nobody can say how far the second one is.
fn sent_beside_a_stalled_partition() -> usize {
    let mut hub = hub();
    watch(&mut hub, &Source::Partition(FIRST), "a", "");
    watch(&mut hub, &Source::All, "a", "c");
    hub.progress(STREAM, Revision(9));
    assert!(!queries(&mut hub).is_empty());
    for revision in 10..20 {
        put(&mut hub, FIRST, revision - 1, revision, "a");
    }
    drain(&mut hub).into_iter().filter(|(id, _)| *id == 0).map(|(_, revisions)| revisions.len()).sum()
}

#[test]
fn a_stalled_partition_stops_only_the_watches_that_need_it() {
    assert_eq!(sent_beside_a_stalled_partition(), 10);
    base::planted::plant(Some(Defect::WatchWaitsForAll));
    let sent = sent_beside_a_stalled_partition();
    base::planted::plant(None);
    assert_eq!(sent, 0, "a hub that lets it wait for the other partition is noticed");
}

#[test]
fn a_watch_of_several_partitions_waits_only_for_those() {
    let (mut hub, third) = (hub(), GroupId(3));
    watch(&mut hub, &Source::Several([FIRST, SECOND].into()), "a", "c");
    watch(&mut hub, &Source::Several([SECOND, third].into()), "b", "d");
    complete_queries(&mut hub, 9);
    put(&mut hub, SECOND, 9, 10, "b");
    let sent = queries(&mut hub);
    assert_eq!(sent.iter().map(groups).collect::<Vec<_>>(), [[FIRST, SECOND], [SECOND, third]]);
    hub.complete_query(&sent[0], Some(Revision(10)), NOW);
    assert_eq!(drain(&mut hub), [(0, vec![10])]);
}

#[test]
fn a_rule_makes_an_idle_watch_of_several_partitions_read_no_old_history() {
    let mut hub = hub();
    watch(&mut hub, &Source::Several([FIRST, SECOND].into()), "a", "c");
    complete_queries(&mut hub, 9);
    put(&mut hub, FIRST, 9, 40, "x");
    put(&mut hub, SECOND, 9, 50, "y");
    hub.reroute(&|_| true, &State { revision: Revision(50), ..State::FRESH });
    complete_queries(&mut hub, 60);
    let read = std::iter::repeat_with(|| hub.next(STREAM)).find(|next| !matches!(next, Next::Response(_)));
    assert_matches!(&read, Some(Next::Read(read)) if read.query.from == Revision(41));
}

#[test]
fn a_query_from_before_a_merge_buffer_does_not_settle_it() {
    let mut hub = hub();
    watch(&mut hub, &Source::All, "a", "z");
    let early = queries(&mut hub);
    watch(&mut hub, &Source::Several([FIRST, SECOND].into()), "a", "c");
    let late = queries(&mut hub);
    hub.complete_query(&early[0], Some(Revision(9)), NOW);
    // The hub may not have been passed the changes between the two results.
    hub.complete_query(&late[0], Some(Revision(12)), NOW);
    let read = std::iter::repeat_with(|| hub.next(STREAM)).find(|next| !matches!(next, Next::Response(_)));
    assert_matches!(&read, Some(Next::Read(read)) if read.query.from == Revision(10));
}

#[test]
fn changes_of_several_partitions_come_in_one_order_once_they_are_settled() {
    let mut hub = hub();
    watch(&mut hub, &Source::All, "a", "c");
    complete_queries(&mut hub, 9);
    put(&mut hub, SECOND, 1, 11, "b");
    put(&mut hub, SECOND, 11, 13, "b");
    assert_eq!(drain(&mut hub), []);
    let sent = queries(&mut hub);
    assert_eq!(sent.iter().map(groups).collect::<Vec<_>>(), [[FIRST, SECOND]]);
    put(&mut hub, FIRST, 1, 10, "a");
    put(&mut hub, FIRST, 10, 11, "a");
    assert_eq!(queries(&mut hub), [], "one question at a time");
    hub.complete_query(&sent[0], Some(Revision(12)), NOW);
    assert_eq!(drain(&mut hub), [(0, vec![10, 11, 11])]);
    complete_queries(&mut hub, 13);
    assert_eq!(drain(&mut hub), [(0, vec![13])]);
}

#[test]
fn a_watch_continues_when_one_partition_becomes_several() {
    let mut hub = open(Hub::new);
    watch(&mut hub, &Source::ONLY, "a", "c");
    put(&mut hub, GroupId::META, 9, 10, "a");
    assert_eq!(drain(&mut hub), [(0, vec![10])]);
    split(&mut hub, 10);
    assert_eq!(hub.sources().cloned().collect::<Vec<_>>(), [Source::Several([FIRST, SECOND].into())]);
    assert_eq!((hub.next(STREAM), queries(&mut hub)), (Next::Wait, vec![]), "it needs no history");
    put(&mut hub, SECOND, 10, 12, "b");
    put(&mut hub, FIRST, 10, 11, "a");
    complete_queries(&mut hub, 12);
    assert_eq!(drain(&mut hub), [(0, vec![11, 12])]);
    hub.progress(STREAM, Revision(12));
    complete_queries(&mut hub, 50);
    assert_eq!(drain(&mut hub), [(NO_WATCH, vec![50])], "progress is that of the whole store");
}

#[test]
fn a_watch_follows_the_one_target_that_has_its_keys() {
    let mut hub = open(Hub::new);
    watch(&mut hub, &Source::ONLY, "b", "");
    split(&mut hub, 9);
    assert_eq!(hub.sources().cloned().collect::<Vec<_>>(), [Source::Partition(SECOND)]);
    put(&mut hub, SECOND, 9, 12, "b");
    assert_eq!((drain(&mut hub), queries(&mut hub)), (vec![(0, vec![12])], vec![]));
}

#[test]
fn a_rule_reroutes_a_watch_that_a_split_has_moved_to_several_partitions() {
    let mut hub = open(Hub::new);
    watch(&mut hub, &Source::ONLY, "a", "c");
    split(&mut hub, 9);
    let state = State { revision: Revision(12), ..State::FRESH };
    hub.reroute(&|_| true, &state);
    assert_eq!(hub.take_interests().len(), 2, "the watch is replaced, so that it reads history");
    hub.reroute(&|_| true, &state);
    assert_eq!(hub.take_interests(), []);
}

#[test]
fn the_last_step_of_a_sealed_partition_ends_at_its_last_change_or_its_floor() {
    let state = |floor| State { revision: Revision(50), compacted: Revision(floor), ..State::FRESH };
    let changes = [Change { revision: Revision(12), events: Vec::new() }];
    let ends = || {
        [(3, Some(&changes[..])), (3, Some(&[][..])), (20, Some(&changes[..])), (20, None)]
            .map(|(floor, changes)| watch_hub::sealed_step_end(Revision(9), &state(floor), changes).0)
    };
    assert_eq!(ends(), [12, 9, 20, 9]);
}

#[test]
fn no_query_is_sent_while_no_stream_waits() {
    let mut hub = hub();
    watch(&mut hub, &Source::Partition(FIRST), "a", "");
    put(&mut hub, FIRST, 9, 10, "a");
    assert_eq!(queries(&mut hub), [], "a watch of one partition asks nobody");
}

#[test]
fn changes_of_unwatched_keys_can_wait() {
    let mut hub = hub();
    watch(&mut hub, &Source::All, "b", "d");
    complete_queries(&mut hub, 9);
    put(&mut hub, FIRST, 9, 10, "a");
    assert_eq!(queries(&mut hub), []);
    put(&mut hub, SECOND, 1, 11, "b");
    complete_queries(&mut hub, 11);
    assert_eq!(drain(&mut hub), [(0, vec![11])]);
    assert_eq!(queries(&mut hub), []);
}

#[test]
fn progress_of_one_partition_reaches_the_current_revision_of_the_store() {
    let mut hub = hub();
    watch(&mut hub, &Source::Partition(FIRST), "a", "");
    hub.progress(STREAM, Revision(9));
    let sent = queries(&mut hub);
    assert_eq!(sent.iter().map(groups).collect::<Vec<_>>(), [[FIRST]], "nobody else is asked");
    assert_eq!(drain(&mut hub), []);
    hub.complete_query(&sent[0], Some(Revision(50)), NOW);
    assert!(hub.take_woken().contains(&STREAM));
    assert_eq!(drain(&mut hub), [(NO_WATCH, vec![50])]);
}

#[test]
fn an_idle_watch_receives_the_current_revision_of_the_store() {
    let mut hub = hub();
    let state = State { revision: Revision(9), compacted: Revision(3), ..State::FRESH };
    let create = Create { key: "a".into(), progress_notify: true, ..Create::default() };
    hub.create_in(&Source::Partition(FIRST), STREAM, &create, &state, state.revision);
    assert_eq!(queries(&mut hub), []);
    hub.tick(hub.next_deadline().expect("the time for the next notice"));
    assert_eq!(drain(&mut hub), []);
    complete_queries(&mut hub, 50);
    assert_eq!(drain(&mut hub), [(0, vec![50])]);
}

#[test]
fn the_result_of_a_query_from_before_the_watch_is_ignored() {
    let mut hub = hub();
    watch(&mut hub, &Source::All, "a", "c");
    let sent = queries(&mut hub);
    hub.cancel(STREAM, 0, Revision(9));
    // Now nobody watches: revision 10 is written, and not passed on.
    let state = State { revision: Revision(10), compacted: Revision(3), ..State::FRESH };
    let create = Create { key: "a".into(), range_end: "c".into(), start: Revision(10), ..Create::default() };
    hub.create_in(&Source::All, STREAM, &create, &state, state.revision);
    assert_eq!(drain(&mut hub), []);
    hub.complete_query(&sent[0], Some(Revision(9)), NOW);
    complete_queries(&mut hub, 10);
    assert_matches!(hub.next(STREAM), Next::Read(_), "it is read from history");
}

#[test]
fn progress_waits_a_bounded_time_for_all_watches_to_reach_one_revision() {
    let mut hub = hub();
    watch(&mut hub, &Source::Partition(FIRST), "a", "");
    watch(&mut hub, &Source::Partition(SECOND), "b", "");
    hub.progress(STREAM, Revision(9));
    let sent = queries(&mut hub);
    put(&mut hub, FIRST, 9, 12, "a");
    assert_eq!(drain(&mut hub), [(0, vec![12])]);
    hub.complete_query(&sent[0], Some(Revision(11)), NOW);
    assert_eq!(drain(&mut hub), [], "11 would be less than what was sent");
    let sent = queries(&mut hub);
    assert_eq!(sent.iter().map(groups).collect::<Vec<_>>(), [[SECOND]]);
    put(&mut hub, FIRST, 12, 13, "a");
    assert_eq!(drain(&mut hub), [], "else one would always be ahead of the other");
    // The second partition has lost its leader.
    hub.tick(hub.next_deadline().expect("it may not wait for ever"));
    assert_eq!(drain(&mut hub), [(0, vec![13])]);
    hub.complete_query(&sent[0], None, NOW);
    complete_queries(&mut hub, 14);
    assert_eq!(drain(&mut hub), [(NO_WATCH, vec![14])]);
}

#[test]
fn a_late_result_of_an_older_query_does_not_lower_progress() {
    let mut hub = hub();
    watch(&mut hub, &Source::Partition(FIRST), "a", "");
    watch(&mut hub, &Source::All, "a", "c");
    hub.progress(STREAM, Revision(9));
    let older = queries(&mut hub);
    hub.cancel(STREAM, 1, Revision(9));
    hub.progress(STREAM, Revision(9));
    let newer = queries(&mut hub);
    assert_eq!(
        [&older, &newer].map(|sent| sent.iter().map(groups).collect::<Vec<_>>()),
        [vec![vec![FIRST, SECOND]], vec![vec![FIRST]]]
    );
    hub.complete_query(&newer[0], Some(Revision(12)), NOW);
    assert_eq!(drain(&mut hub), [(NO_WATCH, vec![12])]);
    hub.complete_query(&older[0], Some(Revision(10)), NOW);
    assert!(drain(&mut hub).iter().all(|(_, revisions)| *revisions >= vec![12]));
}
