//! Splits: what sources, targets and group 0 accept at each step, and what they leave behind.

use std::assert_matches;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use base::limits::{IMPORT_BATCH_BYTES, IMPORT_EVENTS_MAX};
use base::planted::{Defect, plant};
use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{Evaluation, Part, choose_branches, salvage};
use mvcc::{
    AddedRules, Command, CompareResult, CompareTarget, Engine as _, EventBudget, EventQuery, ImportCursor, Joined,
    LeaseChange, LeaseExpire, LeaseGrant, LeaseInstance, LeaseRevoke, LeaseStep, Machine, MemEngine, Op, OutcomeResult,
    ReadError, Reject, RuleStep, Saved, SourcePage, SourceReader, Span, SplitState, SplitStep, SplitSwitch,
    TopologyChange, Verifier, View,
};

use crate::group::{Group, stamped};
use crate::import::{history, standby};
use crate::split::{apply_step, step};
use crate::store::{bytes, compact, compare, delete, get, put, put_leased, put_of, span, success};
use crate::transaction::{committed, decide, evaluation_of, finish, part_of, prepare};

const TARGETS: [GroupId; 2] = [GroupId(8), GroupId(9)];
const MOVED: OutcomeResult = OutcomeResult::Rejected(Reject::Moved);
const UNBOUNDED: EventBudget = EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };

fn store(number: u64) -> Group {
    Group::latest(&Arc::default(), number)
}

fn begin(source: &mut Group, attempt: u64) -> SplitState {
    apply_step(source, SplitStep::Begin { attempt, rules: 0 })
}

fn seal(source: &mut Group, attempt: u64) -> SplitState {
    begin(source, attempt);
    apply_step(source, SplitStep::Seal { attempt })
}

/// Copies a drained source into the [`TARGETS`], by the last byte of each key. Returns them and the pages.
pub(crate) fn copy(source: &Group) -> (Vec<Group>, Vec<SourcePage>) {
    let begun = source.machine.state().split.source().unwrap();
    let mut targets: BTreeMap<_, _> = TARGETS.map(|id| (id, Group::latest(source.engine.shared(), id.0))).into();
    let (mut reader, mut pages) = (SourceReader::new(begun.attempt), Vec::<SourcePage>::new());
    while pages.last().is_none_or(|page| !page.is_last) {
        let cursor = |(id, target): (&GroupId, &mut Group)| {
            let received = apply_step(target, SplitStep::Receive { floor: begun.floor });
            if let SplitState::Receiving(cursor) = received { (*id, cursor) } else { panic!("{received:?}") }
        };
        let cursors = targets.iter_mut().map(cursor).collect();
        let place = |key: &[u8]| TARGETS[usize::from(key[key.len() - 1] % 2)];
        let page = reader.read(&*source.view(), &cursors, &place, UNBOUNDED).unwrap().unwrap();
        for (id, changes) in page.changes.clone() {
            let (outcome, watched) = targets.get_mut(&id).unwrap().try_apply(&step(SplitStep::Copy(changes))).unwrap();
            assert!(matches!(outcome.result, OutcomeResult::Split(_)) && watched.is_empty(), "{outcome:?}");
        }
        pages.push(page);
    }
    let opening = pages[pages.len() - 1].opening.clone().unwrap();
    for target in targets.values_mut() {
        assert_eq!(apply_step(target, SplitStep::Open(opening.clone())), SplitState::Opened);
    }
    (targets.into_values().collect(), pages)
}

fn switch(version: u64, attempt: u64, source: u64, rules: u32) -> Command {
    let change = TopologyChange { version, topology: bytes("t"), founders: Vec::new(), step: None };
    step(SplitStep::Switch(SplitSwitch { change, attempt, source: GroupId(source), targets: TARGETS.into(), rules }))
}

fn instance(id: i64, instance: u64) -> LeaseInstance {
    LeaseInstance { id: LeaseId(id), instance }
}

fn grant(id: i64) -> Command {
    Command::LeaseGrant(LeaseGrant { id: LeaseId(id), ttl_s: 60 })
}

fn add_rule(number: u32) -> Command {
    Command::Rule(RuleStep::Add { number, prefix: bytes("r/"), text: bytes("r/=1") })
}

fn noted(first: &Group, id: i64) -> Vec<(u64, u64)> {
    let lease = mvcc::lease(&*first.view(), LeaseId(id)).unwrap().unwrap();
    lease.noted.into_iter().map(|(group, number)| (group.0, number)).collect()
}

fn rows(view: &dyn View) -> Vec<(Bytes, Bytes)> {
    view.scan(Bound::Unbounded, Bound::Unbounded).map(Result::unwrap).collect()
}

/// The kinds of rows in a view.
fn kinds(view: &dyn View) -> String {
    let mut kinds: Vec<_> = rows(view).into_iter().map(|(row_key, _)| char::from(row_key[0])).collect();
    kinds.dedup();
    kinds.into_iter().collect()
}

/// For each kind of read, whether the store rejects it with `Moved`.
fn rejected_reads(store: &Group) -> [bool; 7] {
    let view = &*store.view();
    let is_moved = |error: Option<ReadError>| error == Some(Reject::Moved.into());
    let query = EventQuery { span: Span::all(), from: Revision(1), prev_kv: false };
    [
        is_moved(mvcc::range(view, &get("a")).err()),
        is_moved(mvcc::RangeStream::open(view, get("a")).err()),
        is_moved(mvcc::events(view, &query, UNBOUNDED).err()),
        is_moved(mvcc::hash(view, Revision(0)).err()),
        is_moved(mvcc::attached(view, LeaseId(7), usize::MAX).err()),
        is_moved(Joined::new(vec![store.view()], Revision(1)).err()),
        mvcc::read_txn(view, &success(Vec::new()), usize::MAX).unwrap().result == MOVED,
    ]
}

#[test]
fn sealed_retired_and_receiving_stores_serve_no_reads() {
    let (mut source, mut target) = (store(1), store(2));
    source.apply_at(5, put("a", "1"));
    begin(&mut source, 1);
    assert_eq!(rejected_reads(&source), [false; 7]);
    seal(&mut source, 1);
    assert_eq!(rejected_reads(&source), [true; 7]);
    plant(Some(Defect::SealedReads));
    assert_eq!(rejected_reads(&source), [false; 7]);
    plant(None);
    apply_step(&mut source, SplitStep::Reopen { attempt: 1 });
    assert_eq!(rejected_reads(&source), [false; 7]);
    apply_step(&mut source, SplitStep::Retire);
    apply_step(&mut target, SplitStep::Receive { floor: Revision(-1) });
    assert_eq!([rejected_reads(&source), rejected_reads(&target)], [[true; 7]; 2]);
    assert_eq!(target.apply_at(6, put("a", "1")).result, MOVED);
}

#[test]
fn a_sealed_or_retired_partition_rejects_writes_and_refuses_every_transaction() {
    let (mut source, lease) = (store(1), instance(7, 1));
    source.apply(&Command::LeaseStep(LeaseStep::Copy(vec![lease])));
    source.apply_at(5, Command::Put(put_leased("a", 7)));
    seal(&mut source, 1);
    let end = Command::LeaseStep(LeaseStep::End(vec![lease]));
    let copies = [LeaseStep::Copy(vec![instance(8, 2)]), LeaseStep::Seal(lease)].map(Command::LeaseStep);
    let read = Command::Txn(success(vec![Op::Range(get("a"))]));
    let mut planted = Group::open(&Arc::new(MemEngine::clone(source.engine.shared())), 1);
    let mut revisions = 10..;
    for next in [SplitStep::Seal { attempt: 1 }, SplitStep::Retire] {
        apply_step(&mut source, next);
        for write in [put("a", "2"), delete("a", ""), read.clone(), end.clone()] {
            assert_eq!(source.apply_at(revisions.next().unwrap(), write).result, MOVED);
        }
        for command in copies.iter().chain(&[compact(5), add_rule(1)]) {
            assert_eq!(source.apply(command).result, MOVED, "{command:?}");
        }
        for part in [part_of(&put("a", "2")), part_of(&read), Part::ending(vec![lease])] {
            let (txn, command) = prepare(revisions.next().unwrap(), &part);
            source.apply(&command);
            assert_eq!(choose_branches([&Evaluation::default(), &evaluation_of(&source, &txn)]), Err(Reject::Moved));
        }
        assert_eq!(Machine::open(&source.engine).as_ref(), Ok(&source.machine));
    }
    plant(Some(Defect::SealedEndsLeases));
    assert_eq!(planted.apply_at(6, end).result, OutcomeResult::LeaseExpire(1));
    plant(None);
}

#[test]
fn a_source_is_drained_when_the_transactions_from_before_the_seal_have_finished() {
    let mut source = store(1);
    let swap = mvcc::Txn {
        compares: vec![compare("a", CompareResult::Equal, CompareTarget::Version(0))],
        ..success(vec![Op::Put(put_of("a", "3"))])
    };
    let (first, prepare_first) = prepare(5, &part_of(&put("a", "1")));
    let (second, prepare_second) = prepare(7, &part_of(&put("a", "2")));
    let (unvoted, prepare_unvoted) = prepare(9, &part_of(&Command::Txn(swap)));
    source.try_apply_all(&[prepare_first, prepare_second, prepare_unvoted]).unwrap();
    assert_eq!(seal(&mut source, 1).final_revision(), None);
    source.apply(&prepare(11, &part_of(&put("b", "1"))).1);
    source.apply(&finish(second, committed(7)));
    assert_eq!(source.machine.state().split.final_revision(), None, "the committed one has yet to write");
    assert_eq!(choose_branches([&evaluation_of(&source, &unvoted)]), Err(Reject::Moved));
    source.apply(&finish(first, committed(5)));
    source.apply_at(20, put("c", "1"));
    assert_eq!(source.machine.state().split.final_revision(), Some(Revision(9)));
    let (targets, _) = copy(&source);
    assert!(targets.iter().all(|target| target.machine.state().revision == Revision(9)));
    let pair = &mvcc::range(&*targets[1].view(), &get("a")).unwrap().result.kvs[0];
    assert_eq!((pair.create_revision, pair.mod_revision), (Revision(5), Revision(7)));
}

#[test]
fn late_steps_of_an_attempt_have_no_effect() {
    let mut source = store(1);
    assert_eq!(apply_step(&mut source, SplitStep::Seal { attempt: 1 }), SplitState::Unused);
    let reopened = apply_step(&mut source, SplitStep::Reopen { attempt: 1 });
    assert_eq!((reopened, seal(&mut source, 1)), (SplitState::Reopened { attempt: 1 }, reopened));
    let sealed = seal(&mut source, 2);
    assert!(source.machine.state().is_sealed());
    assert_eq!([apply_step(&mut source, SplitStep::Reopen { attempt: 1 }), begin(&mut source, 2)], [sealed; 2]);
    assert_matches!(begin(&mut source, 3), SplitState::Copying(begun) if begun.attempt == 3);
    apply_step(&mut source, SplitStep::Retire);
    let late = [SplitStep::Reopen { attempt: 9 }, SplitStep::Receive { floor: Revision(1) }];
    assert_eq!(late.map(|late| apply_step(&mut source, late)), [SplitState::Retired; 2]);
    assert_eq!(seal(&mut source, 10), SplitState::Retired);
}

#[test]
fn only_an_unused_partition_receives_and_a_standby_is_not_split() {
    let (mut used, mut first, mut unused) = (store(1), store(0), store(2));
    used.apply_at(5, put("a", "1"));
    let receive = |store| apply_step(store, SplitStep::Receive { floor: Revision(4) });
    let receiving = SplitState::Receiving(ImportCursor::after(Revision(3)));
    assert_eq!([&mut used, &mut first, &mut unused].map(receive), [SplitState::Unused, SplitState::Unused, receiving]);
    assert!(unused.machine.state().is_unopened() && !used.machine.state().is_unopened());
    assert_eq!(apply_step(&mut first, SplitStep::Retire), SplitState::Unused);
    assert_eq!(begin(&mut standby(&Arc::default(), 0, Revision(-1)), 1), SplitState::Unused);
    assert_eq!(used.apply(&switch(1, 1, 1, 0)).result, OutcomeResult::Rejected(Reject::NotInFirstGroup));
}

#[test]
fn a_copy_waits_for_a_transaction_below_the_floor_and_then_holds_the_sweep() {
    let mut source = store(1);
    let (txn, command) = prepare(5, &part_of(&put("a", "1")));
    source.apply(&command);
    source.apply_at(6, put("b", "1"));
    source.apply(&compact(6));
    assert_eq!(begin(&mut source, 1), SplitState::Unused);
    source.apply(&finish(txn.clone(), decide(&source, &txn)));
    assert_eq!(begin(&mut source, 1).source().unwrap().floor, Revision(6));
    source.apply_at(7, put("b", "2"));
    source.apply(&compact(8));
    source.sweep(1);
    assert_eq!(kinds(&*source.view()), "chmrst");
    apply_step(&mut source, SplitStep::Reopen { attempt: 1 });
    source.sweep(1);
    assert_eq!(kinds(&*source.view()), "cmst");
}

#[test]
fn huge_revisions_and_values_are_copied_in_bounded_pages() {
    let (mut source, count) = (store(0), IMPORT_EVENTS_MAX + 100);
    let puts: Vec<_> = (0..count).map(|number| put(&format!("k{number:05}"), "")).collect();
    source.try_apply_all(&puts).unwrap();
    source.apply(&compact(source.machine.state().revision.0));
    source.apply(&put("large", &"v".repeat(IMPORT_BATCH_BYTES + 1)));
    source.apply(&delete("k", "l"));
    let expected = mvcc::read::hash::hash_versions(&*source.view(), Revision(count as i64 + 1), Revision(i64::MAX));
    seal(&mut source, 1);
    let (targets, pages) = copy(&source);
    let events = |page: &SourcePage| page.changes.values().map(|changes| changes.events.len()).sum::<usize>();
    assert_eq!(pages.iter().map(events).collect::<Vec<_>>(), [IMPORT_EVENTS_MAX, 100, 1, IMPORT_EVENTS_MAX, 100]);
    let joined = Joined::new(targets.iter().map(Group::view).collect(), source.machine.state().revision).unwrap();
    assert_eq!(mvcc::read::hash::hash_versions(&joined, Revision(count as i64 + 1), Revision(i64::MAX)), expected);
    assert_eq!(history(&joined).iter().map(|change| change.events.len()).collect::<Vec<_>>(), [1, 1, count]);
}

#[test]
fn a_page_of_deletes_is_bounded_by_the_values_that_the_targets_have_to_move() {
    let (mut source, value) = (store(0), "v".repeat(IMPORT_BATCH_BYTES / 10));
    (0..27).for_each(|number| drop(source.apply(&put(&format!("k{number:02}"), &value))));
    source.apply(&delete("k", "l"));
    seal(&mut source, 1);
    let events = |page: &SourcePage| page.changes.values().map(|changes| changes.events.len()).sum::<usize>();
    assert_eq!(copy(&source).1.iter().map(events).collect::<Vec<_>>(), [9; 6]);
}

#[test]
fn a_target_inherits_rules_and_lease_numbers() {
    let mut source = store(1);
    source.apply(&add_rule(1));
    source.apply(&Command::LeaseStep(LeaseStep::Copy(vec![instance(7, 3), instance(8, 5)])));
    source.apply_at(5, Command::Put(put_leased("a", 7)));
    seal(&mut source, 1);
    let (mut targets, _) = copy(&source);
    let copies = |target: &Group| {
        mvcc::leases(&*target.view()).unwrap().iter().map(|copy| instance(copy.id.0, copy.instance)).collect::<Vec<_>>()
    };
    assert_eq!([copies(&targets[0]), copies(&targets[1])], [vec![], vec![instance(7, 5)]]);
    let target = &mut targets[0];
    assert_eq!(AddedRules::load(&*target.view()), AddedRules::load(&*source.view()));
    assert_eq!(target.apply_at(6, put("r/0", "1")).result, MOVED);
    target.apply(&Command::LeaseStep(LeaseStep::Copy(vec![instance(8, 5), instance(9, 6)])));
    assert_eq!(copies(target), [instance(9, 6)]);
}

#[test]
fn a_sealed_copy_of_a_lease_stays_sealed_in_the_targets() {
    let mut source = store(1);
    source.apply(&Command::LeaseStep(LeaseStep::Copy(vec![instance(7, 3)])));
    source.apply_at(5, Command::Put(put_leased("a", 7)));
    source.apply(&Command::LeaseStep(LeaseStep::Seal(instance(7, 3))));
    seal(&mut source, 1);
    let (mut target, attach) = (copy(&source).0.remove(1), Command::Put(put_leased("c", 7)));
    assert_eq!(target.apply_at(6, attach.clone()).result, OutcomeResult::Rejected(Reject::LeaseNotFound));
    target.apply(&Command::LeaseStep(LeaseStep::Copy(vec![instance(7, 4)])));
    assert_matches!(target.apply_at(7, attach).result, OutcomeResult::Put(_));
}

/// Group 0 with the leases 1 (noted for partitions 1 and 2), 2 (closing in 1) and 3 (noted for 2).
fn first_with_notes() -> Group {
    let mut first = store(0);
    first.try_apply_all(&[1, 2, 3].map(grant)).unwrap();
    let notes = [(1, 1), (1, 2), (2, 1), (3, 2)].map(|(id, group)| (instance(id, id as u64), GroupId(group)));
    first.apply(&Command::LeaseStep(LeaseStep::Note(notes.into())));
    first.apply(&Command::LeaseRevoke(LeaseRevoke { id: LeaseId(2) }));
    first
}

#[test]
fn a_switch_notes_the_targets_for_the_leases_of_the_source() {
    let mut first = first_with_notes();
    let mut apply = first.machine.begin(first.engine.view()).unwrap();
    apply.execute(&switch(1, 1, 1, 0), false).unwrap();
    assert!(apply.has_switched() && apply.topology_changed());
    assert_matches!(apply.take_lease_changes()[..], [LeaseChange::Noted(_), LeaseChange::Closing(_)]);
    first.engine.write(apply.finish(Bytes::from_static(&[0; 8])).0).unwrap();
    first.apply(&Command::LeaseStep(LeaseStep::Note(vec![(instance(3, 3), GroupId(1))])));
    let expected = [vec![(2, 5), (8, 8), (9, 8)], vec![(8, 8), (9, 8)], vec![(2, 7)]];
    assert_eq!([1, 2, 3].map(|id| noted(&first, id)), expected);
    assert!(!first.machine.state().is_sealed());
    let checked_before = Command::LeaseStep(LeaseStep::Revoke(instance(1, 5)));
    assert_eq!(first.apply(&checked_before).result, OutcomeResult::Rejected(Reject::OldAuthRevision));

    let mut planted = first_with_notes();
    plant(Some(Defect::NotesNotInherited));
    planted.apply(&switch(1, 1, 1, 0));
    plant(None);
    assert_eq!(noted(&planted, 1), [(2, 5)]);
}

#[test]
fn a_switch_that_fails_changes_nothing() {
    let mut first = first_with_notes();
    first.apply(&switch(1, 1, 5, 0));
    let check = |first: &mut Group, command: Command| {
        let rows = |first: &Group| rows(&*first.view()).into_iter().filter(|(row_key, _)| row_key != "mmark").collect();
        let before: Vec<_> = rows(first);
        assert_eq!(first.apply(&command).result, OutcomeResult::Topology(false));
        assert_eq!(rows(first), before);
    };
    check(&mut first, switch(1, 2, 1, 0));
    check(&mut first, switch(2, 2, 0, 0));
    seal(&mut first, 2);
    check(&mut first, switch(2, 3, 0, 0));
    apply_step(&mut first, SplitStep::Reopen { attempt: 2 });
    first.apply(&add_rule(1));
    check(&mut first, switch(2, 3, 1, 1));
    first.apply(&Command::Rule(RuleStep::Decide { number: 1, since: None }));
    check(&mut first, switch(2, 3, 1, 0));
    assert_eq!(first.apply(&switch(2, 3, 1, 1)).result, OutcomeResult::Topology(true));
}

/// A single store at revision 4, where lease 1 has a key and lease 2 has none.
fn single() -> Group {
    let mut first = store(0);
    let writes = [grant(1), grant(2), put("b", "1"), put("b", "2"), Command::Put(put_leased("a", 1))];
    first.try_apply_all(&writes).unwrap();
    first
}

#[test]
fn group_0_keeps_its_leases_and_metadata_when_it_is_retired() {
    let revoke = |id| Command::LeaseRevoke(LeaseRevoke { id: LeaseId(id) });
    let expire = Command::LeaseExpire(LeaseExpire { leases: vec![instance(1, 1), instance(2, 2)] });
    let mut first = single();
    seal(&mut first, 1);
    for command in [revoke(2), expire.clone(), Command::LeaseStep(LeaseStep::Revoke(instance(1, 9))), put("a", "1")] {
        assert_eq!(first.apply(&command).result, MOVED, "{command:?}");
    }
    first.apply(&grant(3));

    // The same commands in one batch, and with a sweep after each.
    let remove = Command::LeaseStep(LeaseStep::Remove(vec![instance(1, 1)]));
    let mut batched = Group::open(&Arc::new(MemEngine::clone(first.engine.shared())), 0);
    batched.try_apply_all(&[switch(1, 1, 0, 0), expire.clone(), remove.clone(), add_rule(1)]).unwrap();
    first.apply(&switch(1, 1, 0, 0));
    assert_eq!([noted(&first, 1), noted(&first, 2)], [vec![(8, 4), (9, 4)], vec![]]);
    assert_eq!(mvcc::reserved_revisions(&*first.view()), Ok(Some(Revision(4))));
    for command in [expire, remove, add_rule(1)] {
        first.sweep(2);
        assert_ne!(first.apply(&command).result, MOVED);
    }
    assert_eq!((kinds(&*first.view()), kinds(&*batched.view())), ("lm".to_owned(), "chklmrs".to_owned()));
    assert_eq!(mvcc::lease_hash(&*first.view()), mvcc::lease_hash(&*batched.view()));
    for store in [&mut first, &mut batched] {
        let state = store.machine.state();
        assert_eq!((state.revision, state.keys, state.split), (Revision(4), 0, SplitState::Retired));
        assert_eq!(Machine::open(&store.engine).as_ref(), Ok(&store.machine));
        assert_eq!((mvcc::leases(&*store.view()).unwrap().len(), store.machine.rules().count()), (1, 1));
        assert_eq!(mvcc::sample(&*store.view(), 10, 1000), Ok(Vec::new()));
        assert_eq!([revoke(3), put("a", "1"), compact(2)].map(|command| store.apply(&command).result), [MOVED; 3]);
        let checked = Command::LeaseStep(LeaseStep::Revoke(instance(3, u64::MAX)));
        assert_eq!(store.apply(&checked).result, OutcomeResult::LeaseRevoke);
    }
}

#[test]
fn snapshots_have_no_trace_of_a_split() {
    let saved = |first: &Group| {
        let mut rows = rows(&*mvcc::without_import(first.view()).unwrap());
        rows.retain(|(row_key, _)| row_key != "mmark");
        rows
    };
    let verify = |rows: Vec<(Bytes, Bytes)>| {
        let mut verifier = Verifier::default();
        rows.into_iter().try_for_each(|(row_key, row)| verifier.take(&row_key, row).map(drop))?;
        verifier.finish()
    };
    let mut first = single();
    let before = saved(&first);
    seal(&mut first, 1);
    assert_eq!(saved(&first), before);

    let (targets, _) = copy(&first);
    first.apply(&switch(1, 1, 0, 0));
    assert_eq!(kinds(&*mvcc::without_import(first.view()).unwrap()), "lm");
    assert!(verify(saved(&first)).is_err(), "a retired store alone is no snapshot");
    let partitions = Joined::new(targets.iter().map(Group::view).collect(), Revision(4)).unwrap();
    let snapshot = Saved::new(first.view(), partitions).unwrap();
    assert_eq!(kinds(&snapshot), "cklms");
    assert_eq!((mvcc::state(&snapshot).unwrap().split, snapshot.get(b"mretired")), (SplitState::Unused, Ok(None)));
    assert_eq!(mvcc::range(&snapshot, &span("a", "z")).unwrap().result.count, 2);
    assert_eq!(verify(rows(&snapshot)), Ok(()));
}

#[test]
fn a_salvage_completes_a_transaction_that_a_retired_source_has_committed() {
    let shared = Arc::new(MemEngine::new());
    let (mut source, mut other) = (Group::latest(&shared, 1), Group::latest(&shared, 2));
    let (txn, command) = prepare(5, &part_of(&put("a", "1")));
    source.apply(&command);
    other.apply(&prepare(5, &part_of(&Command::Txn(success(vec![Op::Put(put_of("b", "1"))])))).1);
    seal(&mut source, 1);
    source.apply(&finish(txn.clone(), decide(&source, &txn)));
    let count = |live: &[GroupId], retired: &[GroupId]| {
        let joined = salvage(&shared.view().into(), live, retired).ok()?;
        Some(mvcc::range(&joined, &span("a", "z")).unwrap().result.count)
    };
    let (before, after) = ([GroupId(1), GroupId(2)], [GroupId(2), TARGETS[0], TARGETS[1]]);
    assert_eq!(count(&before, &[]), Some(2));
    copy(&source);
    assert_eq!(count(&after, &[GroupId(1)]), Some(2));
    apply_step(&mut source, SplitStep::Retire);
    assert_eq!((count(&after, &[GroupId(1)]), count(&before, &[])), (Some(2), None));
}

#[test]
fn a_recovered_source_is_retired_although_it_has_lost_its_seal() {
    let (mut first, mut survivor) = (store(0), store(1));
    let (txn, command) = prepare(5, &part_of(&put("a", "1")));
    survivor.try_apply_all(&[stamped(4, put("b", "1")), command]).unwrap();
    first.apply(&switch(1, 1, 1, 0));
    let mut apply = survivor.machine.begin(survivor.engine.view()).unwrap();
    apply.refound(&*first.view(), Revision(50)).unwrap();
    survivor.engine.write(apply.finish(Bytes::from_static(&[0; 8])).0).unwrap();
    survivor.apply(&finish(txn.clone(), decide(&survivor, &txn)));
    survivor.sweep(1);
    assert_eq!((rejected_reads(&survivor), kinds(&*survivor.view()).as_str()), ([true; 7], "mt"));
}
