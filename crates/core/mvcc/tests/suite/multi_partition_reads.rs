//! A joined view of several stores behaves like one store that received the same writes in revision order.

use std::cell::RefCell;
use std::sync::Arc;

use base::threshold::Coverage;
use base::{ClusterVersion, LeaseId, Revision, Threshold};
use bytes::Bytes;
use mvcc::{
    Command, DeleteRange, Engine as _, EventBudget, EventQuery, Joined, LeaseGrant, MemEngine, Op, Outcome, Put,
    RangeRequest, RangeStream, ReadError, Reject, Space, Span, Txn, View,
};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};

use crate::generate;
use crate::group::Group;
use crate::store::{compact, put, span};

/// One thing that happens to the stores.
#[derive(Debug, Clone)]
enum Step {
    Put(Put),
    /// A range may reach over all stores: then each deletes its part, at the same revision.
    Delete(DeleteRange),
    /// A put and a delete at one revision, in the store of the first key.
    Txn(Put, Bytes),
    /// A transaction over all stores, and what is written while it is open.
    Across(Txn, Vec<Put>),
    /// A transaction that reads all keys at the previous revision, which random ones seldom do, and writes one.
    AcrossWithPast {
        limit: i64,
        put: Put,
    },
    /// Raises the floor to so many revisions below the newest one.
    Compact(i64),
    Sweep(usize),
    /// Revisions that other stores have used, or nobody.
    Gap(i64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => generate::put().prop_map(Step::Put),
        5 => generate::delete().prop_map(Step::Delete),
        4 => (generate::put(), generate::key()).prop_map(|(put, key)| Step::Txn(put, key)),
        6 => (generate::txn(), prop::collection::vec(generate::put(), 0..4))
            .prop_map(|(txn, meanwhile)| Step::Across(txn, meanwhile)),
        4 => (0i64..3, generate::put()).prop_map(|(limit, put)| Step::AcrossWithPast { limit, put }),
        2 => (0i64..6).prop_map(Step::Compact),
        2 => (0usize..4).prop_map(Step::Sweep),
        3 => (1i64..4).prop_map(Step::Gap),
    ]
}

/// A defect planted into the joined side, to prove that the comparison notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    None,
    /// What came after the revision that is read shows.
    ShowsLater,
    /// A store is left out.
    LeavesOut,
    /// The floor of the last store does not count.
    ForgetsFloor,
}

/// All stores, and one that gets everything.
pub(crate) struct World {
    shared: Arc<MemEngine>,
    pub(crate) parts: Vec<Group>,
    whole: Group,
    /// The whole store as it was at each revision that was used, with the floor of then.
    past: Vec<(i64, MemEngine)>,
    pub(crate) revision: i64,
    /// What the one store gets after the transaction that is open.
    pub(crate) later: Vec<(i64, Put)>,
    /// The number of pairs that were read after the commit, for each transaction that needed that.
    pub(crate) second_reads: Vec<usize>,
}

impl World {
    pub(crate) fn new(parts: u64) -> Self {
        // At this cluster version, hashes cover history.
        Self::at_version(parts, ClusterVersion::LATEST)
    }

    pub(crate) fn at_version(parts: u64, version: ClusterVersion) -> Self {
        let shared = Arc::new(MemEngine::new());
        let mut parts: Vec<_> = (1..=parts).map(|number| Group::open(&shared, number)).collect();
        let mut whole = Group::open(&Arc::new(MemEngine::new()), 9);
        let raise_version = Command::ClusterVersion(version);
        for store in parts.iter_mut().chain([&mut whole]) {
            store.apply(&raise_version);
            store.apply(&Command::LeaseGrant(LeaseGrant { id: LeaseId(7), ttl_s: 60 }));
        }
        Self { shared, parts, whole, past: Vec::new(), revision: 1, later: Vec::new(), second_reads: Vec::new() }
    }

    pub(crate) fn place(&self, key: &[u8]) -> usize {
        key.iter().map(|byte| usize::from(*byte)).sum::<usize>() % self.parts.len()
    }

    /// Does the same in the one store, and in those that it is about.
    fn write(&mut self, command: &Command, stores: std::ops::Range<usize>) {
        self.revision += 1;
        for store in stores {
            self.parts[store].apply_at(self.revision, command.clone());
        }
        self.write_whole(self.revision, command);
    }

    /// Applies a command without a revision to all stores.
    pub(crate) fn apply_everywhere(&mut self, command: &Command) {
        self.parts.iter_mut().chain([&mut self.whole]).for_each(|store| drop(store.apply(command)));
    }

    /// Does it in the one store.
    pub(crate) fn write_whole(&mut self, revision: i64, command: &Command) -> Outcome {
        let outcome = self.whole.apply_at(revision, command.clone());
        self.past.push((revision, MemEngine::clone(self.whole.engine.shared())));
        outcome
    }

    fn step(&mut self, step: &Step) -> Result<(), TestCaseError> {
        match step {
            Step::Put(put) => {
                let store = self.place(&put.key);
                self.write(&Command::Put(put.clone()), store..store + 1);
            }
            Step::Delete(delete) if delete.range_end.is_empty() => {
                let store = self.place(&delete.key);
                self.write(&Command::DeleteRange(delete.clone()), store..store + 1);
            }
            Step::Delete(delete) => self.write(&Command::DeleteRange(delete.clone()), 0..self.parts.len()),
            Step::Txn(put, key) => {
                let store = self.place(&put.key);
                let key = if self.place(key) == store { key.clone() } else { Bytes::new() };
                let delete = Op::DeleteRange(DeleteRange { key, ..DeleteRange::default() });
                let txn = Txn { success: vec![Op::Put(put.clone()), delete], ..Txn::default() };
                self.write(&Command::Txn(txn), store..store + 1);
            }
            Step::Compact(below) => self.apply_everywhere(&compact(self.revision - below)),
            Step::Sweep(store) => self.parts.get(*store).unwrap_or(&self.whole).sweep(2),
            Step::Gap(revisions) => self.revision += revisions,
            Step::Across(txn, meanwhile) => return self.across(txn, meanwhile),
            Step::AcrossWithPast { limit, put } => {
                let past = RangeRequest { revision: Revision(self.revision - 1), limit: *limit, ..span("\0", "\0") };
                let success = vec![Op::Range(past), Op::Put(put.clone())];
                return self.across(&Txn { success, ..Txn::default() }, &[]);
            }
        }
        Ok(())
    }

    /// Counts and snapshots at `revision`, the last one before the open transaction, agree with the one store.
    pub(crate) fn check_counts(&self, revision: i64) {
        let joined = self.joined(revision, Defect::None).unwrap();
        for request in [span("\0", "\0"), span("a", "c")] {
            let request = RangeRequest { count_only: true, ..request };
            let count = |view: &dyn View| mvcc::range(view, &request).unwrap().result.count;
            assert_eq!(count(&joined), count(&*self.whole.view()), "the count while a transaction is open");
        }
        let saved = mvcc::Saved::new(Space::FIRST.view(self.shared.view()), joined).unwrap();
        let (saved, expected) = (mvcc::state(&saved).unwrap().keys, self.whole.machine.state().keys);
        assert_eq!(saved, expected, "the keys of a snapshot while a transaction is open");
    }

    /// The pairs at `revision` are those that the one store has now.
    pub(crate) fn check_pairs(&self, revision: i64) -> Result<(), TestCaseError> {
        let pairs = |view: &dyn View| mvcc::range(view, &span("\0", "\0")).unwrap().result;
        prop_assert_eq!(pairs(&self.joined(revision, Defect::None).unwrap()), pairs(&*self.whole.view()));
        Ok(())
    }

    fn floor(&self) -> i64 {
        self.whole.machine.state().compacted.0
    }

    fn joined(&self, revision: i64, defect: Defect) -> Result<Joined, Reject> {
        let last = self.parts.len() as u64;
        let groups = 1..=if defect == Defect::LeavesOut { last - 1 } else { last };
        let groups = groups.map(|number| Space::of(base::GroupId(number)).unwrap());
        let revision = if defect == Defect::ShowsLater { self.revision } else { revision };
        match Joined::of_groups(self.shared.view(), groups, Revision(revision)) {
            Ok(joined) => Ok(joined),
            Err(ReadError::Reject(reject)) => Err(reject),
            Err(ReadError::Fault(fault)) => panic!("{fault}"),
        }
    }

    /// The one store at a revision that was used, with the floor of now.
    fn expected(&self, (revision, engine): &(i64, MemEngine)) -> Group {
        let mut store = Group::open(&Arc::new(engine.clone()), 9);
        assert_eq!(store.machine.state().revision.0, *revision);
        store.apply(&compact(self.floor()));
        store
    }
}

/// A response or a reject.
fn response_of<T>(result: Result<T, ReadError>) -> Result<T, Reject> {
    match result {
        Ok(value) => Ok(value),
        Err(ReadError::Reject(reject)) => Err(reject),
        Err(ReadError::Fault(fault)) => panic!("{fault}"),
    }
}

/// The pairs of a stream, with what its last chunk says.
fn streamed(view: &dyn View, request: &RangeRequest) -> Result<(Vec<mvcc::KeyValue>, mvcc::ChunkEnd), Reject> {
    let mut stream = response_of(RangeStream::open(view, request.clone()))?;
    let mut kvs = Vec::new();
    loop {
        let chunk = response_of(stream.chunk(view, 2, 1000))?.expect("the last chunk says so");
        kvs.extend(chunk.kvs);
        if let Some(end) = chunk.end {
            return Ok((kvs, end));
        }
    }
}

/// All events from a revision on, page by page. Those of one revision come store by store.
fn events(view: &dyn View, span: &Span, from: i64, pages: usize) -> Result<Vec<mvcc::Change>, Reject> {
    let mut query = EventQuery { span: span.clone(), from: Revision(from), prev_kv: true };
    let mut changes = Vec::new();
    loop {
        let page = response_of(mvcc::events(view, &query, EventBudget { events_max: pages, bytes_max: usize::MAX }))?;
        changes.extend(page.changes);
        if page.next > page.current {
            break;
        }
        query.from = page.next;
    }
    changes.iter_mut().for_each(|change| change.events.sort_by(|a, b| a.kv.key.cmp(&b.kv.key)));
    Ok(changes)
}

#[derive(Debug, Clone)]
struct Reads {
    ranges: Vec<RangeRequest>,
    txn: Txn,
    from: i64,
}

fn reads() -> impl Strategy<Value = Reads> {
    (prop::collection::vec(generate::range(), 1..6), generate::read_txn(), -1i64..40)
        .prop_map(|(ranges, txn, from)| Reads { ranges, txn, from })
}

fn compare(view: &dyn View, expected: &dyn View, reads: &Reads) -> Result<(), TestCaseError> {
    let place = |view| mvcc::state(view).map(|state| (state.revision, state.compacted));
    prop_assert_eq!(place(view), place(expected));
    for request in &reads.ranges {
        prop_assert_eq!(
            response_of(mvcc::range(view, request)),
            response_of(mvcc::range(expected, request)),
            "{:?}",
            request
        );
        let one = |view| response_of(mvcc::range_within(view, request, 0));
        prop_assert_eq!(one(view), one(expected), "{:?}", request);
        if RangeStream::supports(request) {
            prop_assert_eq!(streamed(view, request), streamed(expected, request), "{:?}", request);
        }
        let span = Span::new(&request.key, &request.range_end);
        let found = events(view, &span, reads.from, 3);
        prop_assert_eq!(found, events(expected, &span, reads.from, usize::MAX), "{:?} from {}", span, reads.from);
        let hash = |view| response_of(mvcc::hash(view, request.revision));
        prop_assert_eq!(hash(view), hash(expected), "at {:?}", request.revision);
    }
    prop_assert_eq!(mvcc::read_txn(view, &reads.txn, usize::MAX), mvcc::read_txn(expected, &reads.txn, usize::MAX));
    Ok(())
}

/// All but `old_parts` stores are at the latest version: in an upgrade, the partitions reach it one by one.
fn run(parts: u64, old_parts: usize, steps: &[Step], reads: &Reads, defect: Defect) -> Result<(), TestCaseError> {
    let mut world = World::at_version(parts, ClusterVersion::BASELINE);
    for part in world.parts.iter_mut().skip(old_parts) {
        part.apply(&Command::ClusterVersion(ClusterVersion::LATEST));
    }
    if defect == Defect::ForgetsFloor {
        // It gets everything but compactions.
        let forgetful = |step: &&Step| !matches!(step, Step::Compact(_));
        steps.iter().filter(forgetful).try_for_each(|step| world.step(step))?;
        world.whole.apply(&compact(world.revision));
    } else {
        steps.iter().try_for_each(|step| world.step(step))?;
    }
    for past in world.past.iter().rev().take(5) {
        match world.joined(past.0, defect) {
            Ok(joined) => compare(&joined, &*world.expected(past).view(), reads)?,
            Err(reject) => {
                prop_assert_eq!(reject, Reject::Compacted);
                prop_assert!(past.0 < world.floor(), "{} is readable", past.0);
            }
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(Config { cases: 600, failure_persistence: None, ..Config::default() })]

    #[test]
    fn joined_stores_respond_like_one(
        parts in 1u64..5,
        old_parts in prop::sample::select(vec![0, 0, 1, usize::MAX]),
        steps in prop::collection::vec(step(), 1..40),
        reads in reads(),
        thresholds in generate::thresholds(),
    ) {
        thresholds.apply(|| run(parts, old_parts, &steps, &reads, Defect::None)).0?;
    }
}

/// Runs a fixed series of random cases. Returns the sides of thresholds that they reached, or the first failure.
fn coverage_of_fixed_cases() -> Result<Coverage, String> {
    let config = Config { cases: 300, failure_persistence: None, max_shrink_iters: 0, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let input = (2u64..5, prop::collection::vec(step(), 10..40), reads(), generate::thresholds());
    let total = RefCell::new(Coverage::default());
    let result = runner.run(&input, |(parts, steps, reads, thresholds)| {
        for old_parts in [0, usize::MAX] {
            let (result, coverage) = thresholds.apply(|| run(parts, old_parts, &steps, &reads, Defect::None));
            total.borrow_mut().merge(&coverage);
            result?;
        }
        Ok(())
    });
    result.map(|()| total.into_inner()).map_err(|error| error.to_string())
}

#[test]
fn random_cases_reach_both_sides_of_every_threshold_of_the_store() {
    use Threshold::{BucketKeys, CountEvents, CountedKeys, FoundBytes, HistoryRows, PastEvents, PastPairs, VoteBytes};
    let missed = coverage_of_fixed_cases().unwrap().missed();
    for threshold in [BucketKeys, CountedKeys, CountEvents, PastEvents, HistoryRows, PastPairs, FoundBytes, VoteBytes] {
        assert!(!missed.contains(&threshold), "{threshold:?} is among {missed:?}");
    }
}

#[test]
fn m1_a_count_that_ignores_writes_after_an_open_transaction_is_found() {
    base::planted::plant(Some(base::Defect::CountStopsAtPrepared));
    let found = coverage_of_fixed_cases();
    base::planted::plant(None);
    assert!(found.is_err_and(|failure| failure.contains("while a transaction is open")));
}

#[test]
fn planted_defects_of_joined_stores_are_found() {
    for defect in [Defect::ShowsLater, Defect::LeavesOut, Defect::ForgetsFloor] {
        let config = Config { cases: 100, failure_persistence: None, max_shrink_iters: 0, ..Config::default() };
        let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
        let input = (2u64..5, prop::collection::vec(step(), 10..40), reads());
        let found = TestRunner::new_with_rng(config, rng)
            .run(&input, |(parts, steps, reads)| run(parts, 0, &steps, &reads, defect));
        assert!(found.is_err(), "{defect:?} is not noticed");
    }
}

/// More keys than one bucket has: counts are put together from rows that say how many there are.
#[test]
fn many_keys_are_counted_store_by_store() {
    let mut world = World::new(3);
    let key = |number: i64| format!("{number:05}");
    for number in 0..9000 {
        let key = key(number * 7919 % 9000);
        let store = world.place(key.as_bytes());
        world.revision += 1;
        world.parts[store].apply_at(world.revision, put(&key, ""));
    }
    let now = world.revision;
    for number in 0..100 {
        let key = key(number);
        let store = world.place(key.as_bytes());
        world.revision += 1;
        world.parts[store].apply_at(world.revision, crate::store::delete(&key, ""));
    }
    for (revision, deleted) in [(now, 0), (now + 40, 40), (now + 100, 100)] {
        let joined = world.joined(revision, Defect::None).unwrap();
        for (from, to) in [(0, 9000), (0, 50), (1234, 7001), (8999, 9000), (5, 5)] {
            let request = RangeRequest { limit: 3, ..span(&key(from), &key(to)) };
            let count = mvcc::range(&joined, &request).unwrap().result.count;
            assert_eq!(count, (to - from.max(deleted)).max(0), "{from}..{to} at {revision}");
        }
        let everything = RangeRequest { count_only: true, ..span("\0", "\0") };
        assert_eq!(mvcc::range(&joined, &everything).unwrap().result.count, 9000 - deleted);
    }
}

#[test]
fn a_reader_below_the_floor_must_restart() {
    let mut world = World::new(2);
    world.write(&put("k", "1"), 0..1);
    world.write(&put("k", "2"), 0..1);
    // The floor has reached one store, and not yet the other one.
    world.parts[1].apply(&compact(3));
    assert!(matches!(world.joined(2, Defect::None), Err(Reject::Compacted)));
    assert!(world.joined(3, Defect::None).is_ok());
}

#[test]
fn t13_a_reader_that_ignores_the_floor_misses_a_key() {
    let mut world = World::new(2);
    world.write(&put("k", "1"), 0..1);
    let read = |world: &World| {
        let joined = world.joined(2, Defect::None)?;
        Ok(mvcc::range(&joined, &span("k", "")).unwrap().result.kvs.len())
    };
    assert_eq!(read(&world), Ok(1));
    // All this happens after the reader got its revision.
    world.write(&put("k", "2"), 0..1);
    world.write(&put("k", "3"), 0..1);
    world.step(&Step::Compact(0)).unwrap();
    world.step(&Step::Sweep(0)).unwrap();
    assert_eq!(read(&world), Err(Reject::Compacted));
    base::planted::plant(Some(base::Defect::FloorUnread));
    let found = read(&world);
    base::planted::plant(None);
    assert_eq!(found, Ok(0));
}
