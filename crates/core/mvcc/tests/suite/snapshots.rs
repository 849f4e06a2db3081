//! Merging partitions into a snapshot and splitting it again loses nothing, and includes no later writes.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{ClusterVersion, GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{
    Batch, Command, DeleteRange, Engine as _, Joined, Lease, LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep,
    Machine, MemEngine, Put, Saved, Space, Splitter, View,
};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};

use crate::group::Group;
use crate::store::{Store, compact, put, span};

/// One thing that happens to the cluster.
#[derive(Debug, Clone)]
enum Step {
    /// Puts a key, with a lease or without.
    Put(u8, i64),
    Delete(u8),
    /// Deletes keys from one to another in all partitions at once.
    DeleteAll(u8, u8),
    /// Ends a lease, and how far that has come where the leases are: not at all, closing, removed.
    End(i64, u8),
    Compact(i64),
    Sweep(usize),
    /// Revisions that nobody uses.
    Gap(i64),
}

const LEASES: [i64; 2] = [7, -8];

fn step() -> impl Strategy<Value = Step> {
    let lease = || prop::sample::select(LEASES.to_vec());
    prop_oneof![
        8 => (0u8..12).prop_map(|key| Step::Put(key, 0)),
        8 => (0u8..12, lease()).prop_map(|(key, lease)| Step::Put(key, lease)),
        4 => (0u8..12).prop_map(Step::Delete),
        1 => (0u8..12, 0u8..12).prop_map(|(from, to)| Step::DeleteAll(from, to)),
        3 => (lease(), 0u8..3).prop_map(|(lease, stage)| Step::End(lease, stage)),
        1 => (0i64..5).prop_map(Step::Compact),
        1 => (0usize..4).prop_map(Step::Sweep),
        2 => (1i64..4).prop_map(Step::Gap),
    ]
}

fn key(number: u8) -> Bytes {
    // With zeros, which are escaped in some rows.
    Bytes::from(if number.is_multiple_of(3) { vec![number / 3, 0] } else { vec![number / 3, number] })
}

fn place(key: &[u8], partitions: usize) -> usize {
    key.iter().map(|byte| usize::from(*byte)).sum::<usize>() % partitions
}

/// A cluster with several partitions, and a store that gets everything.
struct World {
    shared: Arc<MemEngine>,
    cluster: Group,
    parts: Vec<Group>,
    whole: Group,
    /// The whole store at each revision that was used.
    past: Vec<(i64, MemEngine)>,
    revision: i64,
}

impl World {
    fn new(parts: u64) -> Self {
        let shared = Arc::new(MemEngine::new());
        let mut world = Self {
            cluster: Group::open(&shared, 0),
            parts: (1..=parts).map(|number| Group::open(&shared, number)).collect(),
            shared,
            whole: Group::open(&Arc::new(MemEngine::new()), 0),
            past: Vec::new(),
            revision: 1,
        };
        let raise_version = Command::ClusterVersion(ClusterVersion::LATEST);
        for store in world.parts.iter_mut().chain([&mut world.cluster, &mut world.whole]) {
            store.apply(&raise_version);
        }
        LEASES.iter().for_each(|id| world.grant(*id));
        world
    }

    fn grant(&mut self, id: i64) {
        let grant = Command::LeaseGrant(LeaseGrant { id: LeaseId(id), ttl_s: 60 });
        self.cluster.apply(&grant);
        self.whole.apply(&grant);
    }

    fn lease(&self, id: i64) -> Option<Lease> {
        mvcc::lease(&*self.cluster.view(), LeaseId(id)).unwrap()
    }

    fn write(&mut self, command: &Command, stores: std::ops::Range<usize>) {
        self.revision += 1;
        self.whole.apply_at(self.revision, command.clone());
        self.parts[stores].iter_mut().for_each(|store| drop(store.apply_at(self.revision, command.clone())));
        self.past.push((self.revision, MemEngine::clone(self.whole.engine.shared())));
    }

    /// The store of a key, which knows the lease from now on.
    fn with_lease(&mut self, key: &[u8], id: i64) -> usize {
        let store = place(key, self.parts.len());
        let group = GroupId(store as u64 + 1);
        let lease = self.lease(id).expect("granted");
        if lease.noted.iter().all(|(noted, _)| *noted != group) {
            let expected = LeaseInstance { id: lease.id, instance: lease.instance };
            self.cluster.apply(&Command::LeaseStep(LeaseStep::Note(vec![(expected, group)])));
            let noted = self.lease(id).unwrap().noted;
            let (_, number) = *noted.iter().find(|(noted, _)| *noted == group).unwrap();
            let copy = LeaseInstance { id: lease.id, instance: number };
            self.parts[store].apply(&Command::LeaseStep(LeaseStep::Copy(vec![copy])));
        }
        store
    }

    /// The end of a lease is applied in all partitions, at one revision. If it has come to its end in group 0, too,
    /// there is a new lease with its id.
    fn end(&mut self, id: i64, stage: u8) {
        let lease = self.lease(id).expect("granted");
        let revoke = Command::LeaseRevoke(LeaseRevoke { id: lease.id });
        let noted = lease.noted.clone();
        if noted.is_empty() {
            return;
        }
        self.revision += 1;
        self.whole.apply_at(self.revision, revoke.clone());
        for (group, number) in noted {
            let end = LeaseStep::End(vec![LeaseInstance { id: lease.id, instance: number }]);
            self.parts[group.0 as usize - 1].apply_at(self.revision, Command::LeaseStep(end));
        }
        self.past.push((self.revision, MemEngine::clone(self.whole.engine.shared())));
        if stage > 0 {
            self.cluster.apply(&revoke);
        }
        if stage > 1 {
            let gone = LeaseInstance { id: lease.id, instance: lease.instance };
            self.cluster.apply(&Command::LeaseStep(LeaseStep::Remove(vec![gone])));
            self.grant(id);
        }
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Put(number, lease) => {
                let key = key(number);
                // What was left half ended by a step before is finished first.
                if lease != 0 && self.lease(lease).is_none_or(|lease| lease.is_closing) {
                    return;
                }
                let is_open = mvcc::lease(&*self.whole.view(), LeaseId(lease)).unwrap().is_some();
                if lease != 0 && !is_open {
                    return;
                }
                let store = if lease == 0 { place(&key, self.parts.len()) } else { self.with_lease(&key, lease) };
                let value = Bytes::from(format!("at {}", self.revision));
                let put = Put { key, value, lease: LeaseId(lease), ..Put::default() };
                self.write(&Command::Put(put), store..store + 1);
            }
            Step::Delete(number) => {
                let store = place(&key(number), self.parts.len());
                let delete = DeleteRange { key: key(number), ..DeleteRange::default() };
                self.write(&Command::DeleteRange(delete), store..store + 1);
            }
            Step::DeleteAll(from, to) => {
                let delete = DeleteRange { key: key(from), range_end: key(to), prev_kv: false };
                self.write(&Command::DeleteRange(delete), 0..self.parts.len());
            }
            Step::End(id, stage) => {
                if self.lease(id).is_some_and(|lease| !lease.is_closing) {
                    self.end(id, stage);
                }
            }
            Step::Compact(below) => {
                let command = compact(self.revision - below);
                self.parts.iter_mut().chain([&mut self.whole]).for_each(|store| drop(store.apply(&command)));
            }
            Step::Sweep(store) => self.parts.get(store).unwrap_or(&self.whole).sweep(2),
            Step::Gap(revisions) => self.revision += revisions,
        }
    }

    fn partitions(&self) -> impl Iterator<Item = Space> + use<> {
        (1..=self.parts.len() as u64).map(|number| Space::of(GroupId(number)).unwrap())
    }

    fn saved(&self, revision: i64) -> Saved {
        let joined = Joined::of_groups(self.shared.view(), self.partitions(), Revision(revision)).unwrap();
        Saved::new(Space::FIRST.view(self.shared.view()), joined).unwrap()
    }
}

fn rows(view: &dyn View, first_bytes: &[u8]) -> BTreeMap<Bytes, Bytes> {
    let rows = view.scan(std::ops::Bound::Unbounded, std::ops::Bound::Unbounded).map(Result::unwrap);
    rows.filter(|(key, _)| first_bytes.contains(&key[0])).collect()
}

/// An engine with all rows of a view, which come in order from either end.
fn copied(view: &dyn View) -> MemEngine {
    let scan = || view.scan(std::ops::Bound::Unbounded, std::ops::Bound::Unbounded).map(Result::unwrap);
    let rows: Vec<_> = scan().collect();
    let mut back: Vec<_> = scan().rev().collect();
    back.reverse();
    assert_eq!(rows, back);
    let engine = MemEngine::new();
    engine.write(Batch { rows: rows.into_iter().map(|(key, row)| (key, Some(row))).collect() }).unwrap();
    engine
}

/// What a store with one partition has of keys, and the leases that they need.
fn compare(found: &dyn View, expected: &dyn View) -> Result<(), TestCaseError> {
    prop_assert_eq!(rows(found, b"ck"), rows(expected, b"ck"));
    for lease in mvcc::leases(expected).unwrap() {
        if mvcc::attached(expected, lease.id, usize::MAX).unwrap().unwrap().is_empty() {
            continue;
        }
        let there = mvcc::lease(found, lease.id).unwrap();
        prop_assert!(there.is_some_and(|there| there.noted.is_empty() && !there.is_closing), "{:?}", lease);
    }
    Ok(())
}

/// A defect planted into the side that is tested, to prove that the comparison notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Defect {
    None,
    /// What came after the revision is saved, too.
    SavesLater,
    /// A partition is left out.
    LeavesOut,
}

fn run(parts: u64, steps: &[Step], defect: Defect) -> Result<(), TestCaseError> {
    let mut world = World::new(parts);
    steps.iter().for_each(|step| world.step(step));
    let stores = world.parts.iter().chain([&world.whole]);
    let floor = stores.map(|store| store.machine.state().compacted.0).max().expect("some stores");
    for (revision, engine) in world.past.iter().rev().filter(|(revision, _)| *revision >= floor).take(6) {
        let shown = if defect == Defect::SavesLater { world.revision } else { *revision };
        let saved = match defect {
            Defect::LeavesOut => {
                let some = world.partitions().skip(1);
                let joined = Joined::of_groups(world.shared.view(), some, Revision(shown)).unwrap();
                Saved::new(Space::FIRST.view(world.shared.view()), joined).unwrap()
            }
            Defect::None | Defect::SavesLater => world.saved(shown),
        };
        let whole = engine.view();
        let one = copied(&saved);
        compare(&*one.view(), &*whole)?;
        // It opens, with counts that are right, at this revision and without a past.
        let mut store = Group::open(&Arc::new(one.clone()), 0);
        let state = store.machine.state();
        prop_assert_eq!((state.revision.0, state.compacted.0), (shown, shown));
        prop_assert_eq!(state.keys, rows(&*whole, b"c").len() as u64);
        prop_assert!(rows(&*one.view(), b"hr").is_empty());
        store.apply(&put("new", ""));
        store.sweep(1);
        spread_again(&one, 1 + (*revision as usize) % 5)?;
    }
    Ok(())
}

/// Spreads the rows of one store over partitions, which then hold the same.
fn spread_again(one: &MemEngine, partitions: usize) -> Result<(), TestCaseError> {
    let groups = (1..=partitions as u64).map(GroupId);
    let mut splitter = Splitter::new(groups.clone(), |key| GroupId(place(key, partitions) as u64 + 1)).unwrap();
    let shared = Arc::new(MemEngine::new());
    for (key, row) in one.rows() {
        splitter.take(key, row).unwrap();
        if let Some(batch) = splitter.batch(40) {
            shared.write(batch).unwrap();
        }
    }
    shared.write(splitter.finish(Revision(5000), &Bytes::copy_from_slice(&1u64.to_be_bytes()))).unwrap();

    // A member that keeps one partition gets the same rows for it and for group 0, and no others.
    let mut splitter = Splitter::new(groups.clone(), |key| GroupId(place(key, partitions) as u64 + 1)).unwrap();
    splitter.keep_only(&[GroupId(1)]);
    one.rows().into_iter().for_each(|(key, row)| splitter.take(key, row).unwrap());
    let kept = splitter.finish(Revision(5000), &Bytes::copy_from_slice(&1u64.to_be_bytes())).rows;
    let expected = shared.rows().into_iter().filter(|(placed, _)| Space::with(placed).group() <= GroupId(1));
    prop_assert_eq!(kept, expected.map(|(placed, row)| (placed, Some(row))).collect::<Vec<_>>());

    let spaces = groups.clone().map(|group| Space::of(group).unwrap());
    let joined = Joined::of_groups(shared.view(), spaces, Revision(5000)).unwrap();
    let saved = Saved::new(Space::FIRST.view(shared.view()), joined).unwrap();
    compare(&saved, &*one.view())?;
    for group in groups {
        let mut store = Group::open(&shared, group.0);
        prop_assert_eq!(store.machine.state().compacted, Revision(5000));
        prop_assert_eq!(store.machine.cluster_version(), ClusterVersion::LATEST);
        // Each partition knows exactly the leases of its keys, and they are noted.
        for copy in mvcc::leases(&*store.view()).unwrap() {
            prop_assert!(!mvcc::attached(&*store.view(), copy.id, usize::MAX).unwrap().unwrap().is_empty());
            let lease = mvcc::lease(&*Space::FIRST.view(shared.view()), copy.id).unwrap().unwrap();
            prop_assert!(lease.noted.contains(&(group, copy.instance)), "{:?} in {:?}", lease, group);
        }
        store.apply_at(5001, put("new", ""));
    }
    prop_assert_eq!(Machine::open(&*shared).unwrap().state().revision, Revision(5000));
    Ok(())
}

proptest! {
    #![proptest_config(Config { cases: 400, failure_persistence: None, ..Config::default() })]

    #[test]
    fn partitions_are_saved_as_one_store_and_spread_again(
        parts in 1u64..5,
        steps in prop::collection::vec(step(), 1..50),
        thresholds in crate::generate::thresholds(),
    ) {
        thresholds.apply(|| run(parts, &steps, Defect::None)).0?;
    }
}

#[test]
fn planted_defects_of_saving_are_found() {
    for defect in [Defect::SavesLater, Defect::LeavesOut] {
        let config = Config { cases: 100, failure_persistence: None, max_shrink_iters: 0, ..Config::default() };
        let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
        let input = (2u64..5, prop::collection::vec(step(), 10..40));
        let found = TestRunner::new_with_rng(config, rng).run(&input, |(parts, steps)| run(parts, &steps, defect));
        assert!(found.is_err(), "{defect:?} is not noticed");
    }
}

/// More keys than a bucket may have.
#[test]
fn many_keys_are_counted_anew() {
    let mut world = World::new(3);
    let key = |number: i64| format!("{number:05}");
    for number in 0..7000 {
        world.revision += 1;
        let key = key(number * 7919 % 7000);
        let store = place(key.as_bytes(), 3);
        world.parts[store].apply_at(world.revision, put(&key, ""));
    }
    let engine = copied(&world.saved(world.revision));
    assert!(rows(&*engine.view(), b"s").len() > 3);
    for (from, to) in [(0, 7000), (0, 50), (1234, 6001), (6999, 7000), (5, 5)] {
        let request = mvcc::RangeRequest { limit: 3, ..span(&key(from), &key(to)) };
        assert_eq!(mvcc::range(&*engine.view(), &request).unwrap().result.count, to - from, "{from}..{to}");
    }
    let mut store = Group::open(&Arc::new(engine), 0);
    store.apply(&put("\0", "before the first"));
    store.apply(&put("00001a", "in between"));
    assert_eq!(store.machine.state().keys, 7002);
}

/// Whether a cluster that is restored from a snapshot repeats a revision that the old one used after the snapshot.
fn repeats_a_revision() -> bool {
    let (mut old, mut new) = (Store::new(), Store::new());
    old.put("a", "saved");
    let restored = |(row_key, row)| (Bytes::clone(&row_key), mvcc::restored(&row_key, row, 1000).unwrap());
    new.engine.write(Batch { rows: old.engine.rows().into_iter().map(restored).collect() }).unwrap();
    new.machine = Machine::open(&new.engine).unwrap();
    new.put("a", "new") <= old.put("a", "lost")
}

#[test]
fn a_restore_that_repeats_revisions_is_noticed() {
    assert!(!repeats_a_revision());
    base::planted::plant(Some(base::Defect::RestoreWithoutBump));
    let is_noticed = repeats_a_revision();
    base::planted::plant(None);
    assert!(is_noticed);
}
