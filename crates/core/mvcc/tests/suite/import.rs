//! Imports random histories in random batches, into one store and into several, and compares them with the source.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{ClusterVersion, GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{
    Change, Command, Compact, Engine, EventBudget, EventQuery, GroupEngine, Import, ImportBatcher, ImportChanges,
    ImportCursor, ImportEvent, ImportLeases, Joined, LeaseGrant, Machine, MemEngine, OfflineImport, OutcomeResult,
    RangeRequest, Space, Span, State, View,
};
use proptest::prelude::*;
use proptest::test_runner::Config;

use crate::generate;
use crate::group::Group;

pub(crate) fn import(step: Import) -> Command {
    Command::Import(Box::new(step))
}

/// A store of group `number` that imports a source with this compaction floor.
pub(crate) fn standby(shared: &Arc<MemEngine>, number: u64, floor: Revision) -> Group {
    let Group { engine, mut machine, .. } = Group::open(shared, number);
    let mut apply = machine.begin(engine.view()).unwrap();
    apply.begin_import(floor).unwrap();
    engine.write(apply.finish(Bytes::from_static(&[0; 8])).0).unwrap();
    Group::open(shared, number)
}

pub(crate) fn history(view: &dyn View) -> Vec<Change> {
    let query = EventQuery { span: Span::all(), from: mvcc::state(view).unwrap().compacted, prev_kv: true };
    mvcc::events(view, &query, EventBudget { events_max: usize::MAX, bytes_max: usize::MAX }).unwrap().changes
}

fn everything(revision: Revision) -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..RangeRequest::default() }
}

/// A store, and the events that reproduce it.
struct Source {
    store: Group,
    state: State,
    events: Vec<ImportEvent>,
}

impl Source {
    /// Below the floor, the events are the pairs in key order if `is_listed`, and otherwise the whole history, as in a
    /// file whose compaction was interrupted.
    fn new(commands: &[Command], floor: Option<prop::sample::Index>, is_listed: bool) -> Self {
        let mut store = Group::open(&Arc::default(), 0);
        store.apply(&Command::ClusterVersion(ClusterVersion::IMPORT));
        commands.iter().filter(|command| !matches!(command, Command::Compact(_))).for_each(|command| {
            store.apply(command);
        });
        let all = history(&*store.view()).into_iter().flat_map(|change| change.events);
        let mut events: Vec<_> = all.map(ImportEvent::from).collect();
        if let Some(floor) = floor {
            let floor = Revision(1 + floor.index(store.machine.state().revision.0 as usize) as i64);
            store.apply(&Command::Compact(Compact { revision: floor }));
            if is_listed {
                let pairs = mvcc::range(&*store.view(), &everything(floor)).unwrap().result.kvs;
                let older = pairs.into_iter().filter(|pair| pair.mod_revision < floor).map(ImportEvent::Put);
                events = older.chain(events.into_iter().filter(|event| event.revision() >= floor)).collect();
            }
        }
        Self { state: store.machine.state(), store, events }
    }

    /// The batches that an importer sends from this cursor on.
    fn batches(&self, cursor: ImportCursor, events_max: usize) -> Vec<ImportChanges> {
        let mut batcher = ImportBatcher::new(cursor).with_events_max(events_max);
        let is_due = |event: &&ImportEvent| event.revision().max(self.state.compacted) > cursor.revision;
        let events = self.events.iter().filter(is_due);
        let mut batches: Vec<_> = events.filter_map(|event| batcher.push(event.clone())).collect();
        batcher.complete(self.state.revision);
        batches.extend(batcher.take());
        batches
    }

    fn leases(&self) -> Vec<LeaseGrant> {
        let leases = mvcc::leases(&*self.store.view()).unwrap();
        leases.into_iter().map(|lease| LeaseGrant { id: lease.id, ttl_s: lease.ttl_s }).collect()
    }

    /// Compares everything that is readable in `copy`. Partitions do not keep the order of keys within a revision.
    fn check(&self, copy: &dyn View) {
        let (source, state) = (self.store.view(), mvcc::state(copy).unwrap());
        let comparable = |mut changes: Vec<Change>| {
            changes.retain(|change| change.revision <= state.revision);
            if copy.stores().len() > 1 {
                changes.iter_mut().for_each(|change| change.events.sort_by_key(|event| event.kv.key.clone()));
            }
            changes
        };
        assert_eq!(state.compacted, self.state.compacted);
        assert_eq!(comparable(history(copy)), comparable(history(&*source)));
        for revision in (state.compacted.0.max(1)..=state.revision.0).map(Revision) {
            assert_eq!(mvcc::hash(copy, revision).unwrap().hash, mvcc::hash(&*source, revision).unwrap().hash);
            for count_only in [false, true] {
                let read = |view| mvcc::range(view, &RangeRequest { count_only, ..everything(revision) }).unwrap();
                assert_eq!(read(copy).result, read(&*source).result, "at {revision}");
            }
        }
    }
}

fn source() -> impl Strategy<Value = (Vec<Command>, Option<prop::sample::Index>, bool)> {
    (prop::collection::vec(generate::command(), 0..50), any::<Option<prop::sample::Index>>(), any::<bool>())
}

/// The partition of a key, among those numbered from 1 to `count`.
fn place(key: &[u8], count: u64) -> GroupId {
    GroupId(1 + (key.len() as u64 + u64::from(key[0])) % count)
}

fn cursor_of(store: &Group) -> ImportCursor {
    store.machine.import().unwrap().cursor
}

/// Imports offline into the partitions from 1 to `count`, of which the member holds `held`.
fn restore(source: &Source, count: u64, held: &[u64], lists_leases: bool) -> Arc<MemEngine> {
    let shared = Arc::new(MemEngine::new());
    let engine = |number| GroupEngine::new(Arc::clone(&shared), Space::of(GroupId(number)).unwrap());
    let engines: Vec<_> = (0..=count).map(engine).collect();
    let store = |number: u64| held.contains(&number).then_some(&engines[number as usize] as &dyn Engine);
    let partitions = (1..=count).map(|number| (GroupId(number), store(number))).collect();
    let (floor, mark) = (source.state.compacted, |_| Bytes::from_static(&[0; 8]));
    let mut import = OfflineImport::begin(&engines[0], partitions, |key| place(key, count), floor, mark).unwrap();
    if lists_leases {
        ImportLeases::adding(&source.leases()).for_each(|leases| import.execute(Import::Leases(leases)).unwrap());
    }
    for changes in source.batches(import.cursor(), 3) {
        import.execute(Import::Changes(changes)).unwrap();
    }
    import.execute(Import::Finish(source.state.revision)).unwrap();
    shared
}

#[test]
fn an_offline_import_writes_a_large_revision_batch_by_batch() {
    let engine = MemEngine::new();
    let (floor, mark) = (State::FRESH.compacted, |_| Bytes::from_static(&[0; 8]));
    let mut import = OfflineImport::begin(&engine, BTreeMap::new(), |_| GroupId::META, floor, mark).unwrap();
    let mut batcher = ImportBatcher::new(import.cursor()).with_events_max(2);
    let keys: Vec<Bytes> = (0..7).rev().map(|number| format!("key{number}").into()).collect();
    for (earlier, key) in (0..).zip(&keys) {
        let (create_revision, mod_revision) = (Revision(2), Revision(2));
        let pair = mvcc::KeyValue { key: key.clone(), create_revision, mod_revision, version: 1, ..Default::default() };
        let Some(changes) = batcher.push(ImportEvent::Put(pair)) else { continue };
        import.execute(Import::Changes(changes)).unwrap();
        assert_eq!(mvcc::state(&*engine.view()).unwrap().keys, earlier);
        assert!(import.execute(Import::Finish(Revision(1))).is_err());
    }
    batcher.complete(Revision(2));
    import.execute(Import::Changes(batcher.take().unwrap())).unwrap();
    import.execute(Import::Finish(Revision(2))).unwrap();
    let events = history(&*engine.view()).into_iter().flat_map(|change| change.events);
    assert_eq!(events.map(|event| event.kv.key).collect::<Vec<_>>(), keys);
}

proptest! {
    #![proptest_config(Config { cases: 200, failure_persistence: None, ..Config::default() })]

    /// Each round is an importer that resumes at the cursor with its own batch size, and stops after some batches.
    #[test]
    fn an_import_in_any_batches_equals_its_source_at_every_revision(
        (commands, floor, is_listed) in source(),
        count in 0u64..4,
        rounds in prop::collection::vec((1usize..6, 1usize..4, any::<prop::sample::Index>()), 0..8),
        thresholds in generate::thresholds(),
    ) {
        thresholds.apply(|| {
            let (source, shared) = (Source::new(&commands, floor, is_listed), Arc::new(MemEngine::new()));
            let floor = source.state.compacted;
            let numbers = if count == 0 { 0..=0 } else { 1..=count };
            let mut stores: BTreeMap<_, _> = numbers.map(|id| (GroupId(id), standby(&shared, id, floor))).collect();
            let groups: Vec<_> = stores.keys().copied().collect();
            let (mut sent, mut watched) = (Vec::new(), Vec::new());
            let last = (4, usize::MAX, None);
            for (events_max, batches, repeat) in rounds.iter().map(|(a, b, c)| (*a, *b, Some(c))).chain([last]) {
                let before = sent.len();
                sent.extend(source.batches(cursor_of(&stores[&groups[0]]), events_max).into_iter().take(batches));
                let repeated = repeat.filter(|_| !sent.is_empty()).map(|index| index.get(&sent));
                for changes in sent[before..].iter().chain(repeated) {
                    let route = |key: &[u8]| if count == 0 { GroupId::META } else { place(key, count) };
                    for (group, part) in changes.split(groups.iter().copied(), route) {
                        let store = stores.get_mut(&group).unwrap();
                        let (outcome, changes) = store.try_apply(&import(Import::Changes(part))).unwrap();
                        assert_eq!(outcome.result, OutcomeResult::Import(cursor_of(store)));
                        assert_eq!(Machine::open(&store.engine).as_ref(), Ok(&store.machine));
                        watched.extend(changes);
                    }
                }
                let cursor = cursor_of(&stores[&groups[0]]);
                stores.values().for_each(|store| store.sweep(2));
                if cursor.revision >= floor && count == 0 {
                    source.check(&*stores[&GroupId::META].view());
                } else if cursor.revision >= floor {
                    source.check(&Joined::new(stores.values().map(Group::view).collect(), cursor.revision).unwrap());
                }
            }
            assert!(stores.values().all(|store| cursor_of(store) == ImportCursor::after(source.state.revision)));
            if count == 0 {
                let mut expected = history(&*source.store.view());
                expected.retain(|change| change.revision > floor);
                assert_eq!(watched, expected);
            }
        });
    }

    #[test]
    fn an_offline_import_gives_every_key_its_lease_and_every_member_the_same_group_0(
        (commands, floor, is_listed) in source(),
        count in 0u64..4,
        lists_leases: bool,
    ) {
        let source = Source::new(&commands, floor, is_listed);
        let shared = restore(&source, count, &[1, 2, 3], lists_leases);
        let view = |number| Group::open(&shared, number).view();
        let numbers = if count == 0 { 0..=0 } else { 1..=count };
        source.check(&Joined::new(numbers.clone().map(view).collect(), source.state.revision).unwrap());
        for number in numbers {
            assert_eq!(mvcc::import_state(&*view(number)), Ok(None));
            let attached = mvcc::attached_leases(&*view(number), LeaseId(i64::MIN), usize::MAX).unwrap();
            for &id in &attached {
                let (lease, copy) = (mvcc::lease(&*view(0), id).unwrap().unwrap(), mvcc::lease(&*view(number), id));
                let granted_s = mvcc::lease(&*source.store.view(), id).unwrap().unwrap().ttl_s;
                assert_eq!(lease.ttl_s, if lists_leases { granted_s } else { 1 });
                assert!(number == 0 || lease.noted.contains(&(GroupId(number), copy.unwrap().unwrap().instance)));
            }
            assert!(number == 0 || mvcc::leases(&*view(number)).unwrap().len() == attached.len());
        }
        let cluster = |engine: &MemEngine| {
            engine.rows().into_iter().filter(|(key, _)| Space::with(key).is_first()).collect::<Vec<_>>()
        };
        assert_eq!(cluster(&restore(&source, count, &[2], lists_leases)), cluster(&shared));
    }

    /// Few distinct values, so that many of the steps are accepted.
    #[test]
    fn no_changes_cause_a_fault_and_rejected_ones_have_no_effect(
        floor in -1i64..5,
        steps in prop::collection::vec(
            (0i64..3, 0u32..3, prop::collection::vec((0u8..3, 0i64..4, 0i64..3, 0i64..3, -1i64..2), 0..4)),
            0..30,
        ),
    ) {
        let mut store = standby(&Arc::default(), 0, Revision(floor));
        for (revisions, more, events) in steps {
            let (from, before) = (cursor_of(&store), store.machine.clone());
            let event = |(key, ahead, age, version, lease)| {
                let (key, revision) = (Bytes::from(vec![key]), from.revision.0 + ahead);
                let (create_revision, mod_revision) = (Revision(revision - age), Revision(revision));
                let lease = LeaseId(lease);
                let pair = mvcc::KeyValue { key, create_revision, mod_revision, version, lease, value: Bytes::new() };
                if version == 0 { ImportEvent::Delete(pair.key, mod_revision) } else { ImportEvent::Put(pair) }
            };
            let events_before = if revisions == 0 { from.events } else { 0 };
            let to = ImportCursor { revision: Revision(from.revision.0 + revisions), events: events_before + more };
            let changes = ImportChanges { from, to, events: events.into_iter().map(event).collect() };
            let checked = mvcc::check_import(&*store.view(), &changes);
            match store.apply(&import(Import::Changes(changes))).result {
                OutcomeResult::Rejected(reject) => {
                    assert_eq!(checked, Err(reject.into()));
                    assert_eq!((store.machine.state(), store.machine.import()), (before.state(), before.import()));
                }
                result => assert_eq!((result, checked), (OutcomeResult::Import(to), Ok(()))),
            }
            let state = store.machine.state();
            history(&*store.view());
            for revision in (state.compacted.0.max(1)..=state.revision.0).map(Revision) {
                mvcc::hash(&*store.view(), revision).unwrap();
                mvcc::range(&*store.view(), &everything(revision)).unwrap();
            }
            store.sweep(3);
            assert_eq!(Machine::open(&store.engine).as_ref(), Ok(&store.machine));
        }
    }
}
