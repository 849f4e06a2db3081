//! Splits stores with random histories under random schedules, and compares the targets with a store that was never
//! split.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::planted::{Defect, plant};
use base::threshold::Thresholds;
use base::{ClusterVersion, GroupId, LeaseId, Prng, Revision};
use mvcc::{
    Command, Engine as _, EventBudget, ImportCursor, Joined, LeaseInstance, LeaseStep, Machine, OutcomeResult,
    RangeRequest, Reject, SourceReader, SplitState, SplitStep, View,
};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;
use txn::{Entry, Outcome, Txn};

use crate::generate;
use crate::group::{Group, stamped};
use crate::import::history;
use crate::store::{at, compact, put, span};
use crate::transaction::{decide, entry, finish, part_of, prepare};

pub(crate) fn step(step: SplitStep) -> Command {
    Command::Split(Box::new(step))
}

/// Applies a step, and returns the state that it reports.
pub(crate) fn apply_step(store: &mut Group, next: SplitStep) -> SplitState {
    let (outcome, _) = store.try_apply(&step(next)).unwrap();
    assert_eq!(outcome.result, OutcomeResult::Split(store.machine.state().split));
    assert_eq!(Machine::open(&store.engine).as_ref(), Ok(&store.machine));
    store.machine.state().split
}

/// The target of a key, among `targets`.
fn place(key: &[u8], targets: &[GroupId]) -> GroupId {
    targets[(key.len() + usize::from(key[0])) % targets.len()]
}

/// A transaction that has prepared in the source.
struct Open {
    txn: Txn,
    key: String,
    is_refused: bool,
}

/// The cases that the runs have reached.
#[derive(Debug, Default)]
struct Reached {
    aborts: u32,
    floors_above_revision: u32,
    floors_with_events: u32,
    compactions_during_copy: u32,
    commits_after_seal: u32,
    conflicts: u32,
    commits_out_of_order: u32,
    partial_revisions: u32,
}

struct World<'a> {
    prng: Prng,
    reached: &'a mut Reached,
    /// The last revision and the last lease number that were issued.
    clock: i64,
    number: u64,
    /// Applies what the source accepts, but no step of a split.
    original: Group,
    /// The replicas of the source, each with its own sweep.
    replicas: [Group; 2],
    /// Views of them at earlier times.
    views: Vec<Box<dyn View>>,
    open: Vec<Open>,
    attempt: u64,
    reader: SourceReader,
    targets: BTreeMap<GroupId, Group>,
    /// Every step so far, with the group that it is for.
    sent: Vec<(GroupId, SplitStep)>,
}

impl<'a> World<'a> {
    fn new(seed: u64, reached: &'a mut Reached) -> Self {
        let store = || Group::open(&Arc::default(), seed % 3 % 2);
        let (original, replicas) = (store(), [store(), store()]);
        let (views, open, targets, sent) = Default::default();
        let (prng, reader) = (Prng::new(seed), SourceReader::new(0));
        Self { prng, reached, clock: 1, number: 0, original, replicas, views, open, attempt: 0, reader, targets, sent }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.prng.below(bound as u64) as usize
    }

    fn source(&self) -> GroupId {
        self.original.machine.space().group()
    }

    fn split(&self) -> SplitState {
        self.replicas[0].machine.state().split
    }

    /// A revision of the oracle. Other partitions get some too.
    fn tick(&mut self) -> i64 {
        self.clock += 1 + self.below(3) as i64;
        self.clock
    }

    fn apply(&mut self, command: &Command, is_original_too: bool) {
        let [first, second] = self.replicas.each_mut().map(|replica| replica.apply(command));
        assert_eq!(first, second);
        self.reached.conflicts += u32::from(first.result == OutcomeResult::Rejected(Reject::Conflict));
        if is_original_too && first.result != OutcomeResult::Rejected(Reject::Moved) {
            self.original.apply(command);
        }
        let replica = self.below(2);
        self.views.push(self.replicas[replica].view());
    }

    /// Applies a random command of a single store, or its counterpart in a partition.
    fn write(&mut self, command: Command) {
        let mut copy = |id| {
            self.number += 1;
            vec![LeaseInstance { id, instance: self.number }]
        };
        let command = match command {
            Command::Compact(_) => return self.compact(),
            command if self.original.machine.space().is_first() => command,
            Command::LeaseGrant(grant) if grant.id.0 != 0 => Command::LeaseStep(LeaseStep::Copy(copy(grant.id))),
            Command::LeaseRevoke(revoke) => Command::LeaseStep(LeaseStep::End(copy(revoke.id))),
            command => command,
        };
        if self.source() == GroupId::META || !command.needs_revision() {
            self.apply(&command, true);
        } else {
            let revision = self.tick();
            self.apply(&stamped(revision, command), true);
        }
    }

    fn compact(&mut self) {
        let newest =
            if self.source() == GroupId::META { self.original.machine.state().revision.0 } else { self.tick() };
        let revision = newest - self.below(8) as i64;
        self.reached.compactions_during_copy += u32::from(matches!(self.split(), SplitState::Copying(_)));
        self.apply(&compact(revision), true);
    }

    /// The writes before this are those of an older release, so the targets must inherit the history of versions.
    fn raise_version(&mut self) {
        if self.original.machine.cluster_version() < ClusterVersion::LATEST {
            self.apply(&Command::ClusterVersion(ClusterVersion::LATEST), true);
        }
    }

    /// It may queue behind others for the same key.
    fn begin_txn(&mut self) {
        let key = format!("{}txn", self.below(3));
        if self.source() != GroupId::META {
            self.raise_version();
            let is_refused = matches!(self.split(), SplitState::Sealed(..));
            let (txn, command) = prepare(self.tick(), &part_of(&put(&key, "v")));
            self.apply(&command, !is_refused);
            self.open.push(Open { txn, key, is_refused });
        }
    }

    fn end_txn(&mut self) {
        if self.open.is_empty() {
            return;
        }
        let nth = self.below(self.open.len());
        let Open { txn, key, is_refused } = self.open.remove(nth);
        let outcome = decide(&self.replicas[0], &txn);
        assert_eq!(outcome == Outcome::Aborted, is_refused);
        self.reached.commits_after_seal += u32::from(!is_refused && matches!(self.split(), SplitState::Sealed(..)));
        let is_behind = self.open[..nth].iter().any(|earlier| earlier.key == key && !earlier.is_refused);
        self.reached.commits_out_of_order += u32::from(!is_refused && is_behind);
        // The other participant may abort it.
        let outcome = if self.below(5) == 0 { Outcome::Aborted } else { outcome };
        self.apply(&finish(txn, outcome), !is_refused);
    }

    /// With small thresholds, an outcome may release only some of the records that wait for it.
    fn resume(&mut self) {
        if self.source() != GroupId::META {
            self.apply(&entry(Entry::Resume), true);
        }
    }

    fn sweep(&mut self) {
        let (nth, events_max) = (self.below(3 + self.targets.len()), 1 + self.below(12));
        let store = self.replicas.iter().chain([&self.original]).chain(self.targets.values()).nth(nth).unwrap();
        store.engine.write(mvcc::sweep(&*store.view(), events_max).unwrap().batch).unwrap();
    }

    fn deliver(&mut self, group: GroupId, next: SplitStep) {
        if group == self.source() {
            let before = self.replicas[0].machine.state();
            self.apply(&step(next), false);
            let has_begun = self.split().source().is_some_and(|source| source.attempt > before.split.attempt());
            self.reached.floors_above_revision += u32::from(has_begun && before.compacted > before.revision);
            let (restarted, running) = (Machine::open(&self.replicas[1].engine).unwrap(), &self.replicas[0].machine);
            assert_eq!(restarted.state(), running.state());
            // Changes that are held back below the floor lose their previous pairs in a restart.
            if running.state().compacted <= running.state().revision {
                assert_eq!(&restarted, running);
            }
        } else if let Some(target) = self.targets.get_mut(&group) {
            apply_step(target, next);
        }
    }

    /// Sends a step, which may be delayed.
    fn send(&mut self, group: GroupId, next: SplitStep) {
        self.sent.push((group, next.clone()));
        if self.below(5) > 0 {
            self.deliver(group, next);
        }
    }

    fn repeat(&mut self) {
        if !self.sent.is_empty() {
            let nth = self.below(self.sent.len());
            let (group, next) = self.sent[nth].clone();
            self.deliver(group, next);
        }
    }

    /// Aborts the attempt, if there is one, and starts another.
    fn restart(&mut self) {
        if self.attempt > 0 {
            self.reached.aborts += 1;
            self.send(self.source(), SplitStep::Reopen { attempt: self.attempt });
        }
        self.raise_version();
        self.attempt += 1;
        let (shared, first) = (Arc::default(), 10 * self.attempt);
        let numbers = first..first + 2 + self.below(3) as u64;
        self.targets = numbers.map(|number| (GroupId(number), Group::latest(&shared, number))).collect();
        self.reader = SourceReader::new(self.attempt);
    }

    /// One round of a copier, which may be new, and may read any replica at any earlier time.
    fn copy(&mut self) {
        let (attempt, groups) = (self.attempt, self.targets.keys().copied().collect::<Vec<_>>());
        let Some(source) = self.split().source().filter(|source| source.attempt == attempt) else {
            if self.source() != GroupId::META && self.below(3) == 0 {
                // The source is idle: its floor is above its revision, and one replica may be swept to there.
                let revision = self.tick();
                self.apply(&compact(revision), true);
                (0..self.below(6)).for_each(|_| self.sweep());
            }
            return self.send(self.source(), SplitStep::Begin { attempt, rules: 0 });
        };
        let mut cursors = BTreeMap::new();
        for group in &groups {
            match self.targets[group].machine.state().split {
                SplitState::Unused => self.send(*group, SplitStep::Receive { floor: source.floor }),
                SplitState::Receiving(cursor) => drop(cursors.insert(*group, cursor)),
                _ => {}
            }
        }
        if self.below(6) == 0 {
            self.reader = SourceReader::new(attempt);
        }
        let age = if self.below(3) == 0 { self.below(self.views.len()) } else { 0 };
        let budget = EventBudget { events_max: 1 + self.below(5), bytes_max: self.below(60) };
        let view = &*self.views[self.views.len() - 1 - age];
        let Some(page) = self.reader.read(view, &cursors, &|key| place(key, &groups), budget).unwrap() else { return };
        for (group, changes) in page.changes {
            assert!(changes.events.len() <= budget.events_max);
            self.reached.partial_revisions += u32::from(changes.to != ImportCursor::after(changes.to.revision));
            self.send(group, SplitStep::Copy(changes));
        }
        if let Some(opening) = page.opening {
            groups.iter().for_each(|group| self.send(*group, SplitStep::Open(opening.clone())));
        } else if self.below(if page.is_last { 3 } else { 20 }) == 0 {
            self.send(self.source(), SplitStep::Seal { attempt });
        }
    }

    fn is_copied(&self) -> bool {
        self.attempt > 0 && self.targets.values().all(|target| target.machine.state().split == SplitState::Opened)
    }

    fn run(&mut self, commands: Vec<Command>) {
        let start = self.below(commands.len() + 1);
        for (count, command) in commands.into_iter().enumerate() {
            self.write(command);
            for _ in 0..self.below(4) {
                match self.below(if count < start { 40 } else { 100 }) {
                    0..4 => self.begin_txn(),
                    4..14 => self.end_txn(),
                    14..16 => self.compact(),
                    16..18 => self.resume(),
                    18..40 => self.sweep(),
                    _ if self.attempt == 0 => self.restart(),
                    40..42 => self.restart(),
                    42..55 => self.repeat(),
                    _ => self.copy(),
                }
            }
        }
        if self.attempt == 0 {
            self.restart();
        }
        for _ in 0..10_000 {
            if self.is_copied() && self.open.is_empty() {
                return;
            }
            match self.below(8) {
                0 => self.end_txn(),
                1 => self.sweep(),
                2 => self.repeat(),
                3 => self.resume(),
                _ => self.copy(),
            }
        }
        panic!("the copy does not complete");
    }

    /// Compares everything that is readable. Targets do not keep the order of their keys within a revision.
    fn check_targets(&self) {
        let last = self.split().final_revision().expect("the source is still sealed");
        let floor = self.original.machine.state().compacted;
        let revision = last.max(floor).max(self.original.machine.state().newest());
        let original = Joined::new(vec![self.original.view()], revision).unwrap();
        let copy = Joined::new(self.targets.values().map(Group::view).collect(), revision).unwrap();
        let events = |view| {
            let mut changes = history(view);
            changes.iter_mut().for_each(|change| change.events.sort_by_key(|event| event.kv.key.clone()));
            changes
        };
        assert_eq!(mvcc::state(&copy), mvcc::state(&original));
        assert_eq!(events(&copy), events(&original));
        for revision in floor.0.max(1)..=revision.0 {
            assert_eq!(mvcc::hash(&copy, Revision(revision)), mvcc::hash(&original, Revision(revision)));
            for count_only in [false, true] {
                let request = RangeRequest { count_only, ..at(revision, span("\0", "\0")) };
                assert_eq!(mvcc::range(&copy, &request), mvcc::range(&original, &request), "at {revision}");
            }
        }
        let attached = |view: &dyn View| mvcc::attached_leases(view, LeaseId(i64::MIN), usize::MAX).unwrap();
        assert_eq!(attached(&copy), attached(&original));
        for target in self.targets.values() {
            assert_eq!(target.machine.state().revision, last);
            let copies = mvcc::leases(&*target.view()).unwrap();
            assert_eq!(copies.iter().map(|copy| copy.id).collect::<Vec<_>>(), attached(&*target.view()));
            let number_of = |id| mvcc::lease(&original, id).unwrap().unwrap().instance;
            assert!(copies.iter().all(|copy| copy.instance >= number_of(copy.id)));
        }
    }

    /// After complete sweeps, the targets have no more rows of history than the original.
    fn check_sweeps(&self) {
        let rows = |store: &Group| {
            store.sweep(7);
            let (view, kinds) = (store.view(), [mvcc::HISTORY_ROWS, mvcc::EVENT_ROWS]);
            let rows = view.scan(std::ops::Bound::Unbounded, std::ops::Bound::Unbounded);
            rows.filter(|row| kinds.contains(&row.as_ref().unwrap().0[0])).count()
        };
        // The original may have rows that were written below its floor after the sweep.
        assert!(self.targets.values().map(rows).sum::<usize>() <= rows(&self.original));
    }
}

fn check(seeds: u64) -> Reached {
    let (mut runner, mut reached) = (TestRunner::deterministic(), Reached::default());
    let commands = proptest::collection::vec(generate::command(), 0..70);
    for seed in 0..seeds {
        let commands = commands.new_tree(&mut runner).unwrap().current();
        let small = Thresholds::small(&mut Prng::new(seed)).without_refusals();
        println!("seed {seed}");
        (if seed % 4 == 0 { Thresholds::production() } else { small }).apply(|| {
            let mut world = World::new(seed, &mut reached);
            world.run(commands);
            world.check_targets();
            let source = world.split().source().unwrap();
            world.reached.floors_with_events += u32::from(source.has_floor_events);
            world.check_sweeps();
            world.check_targets();
        });
    }
    reached
}

#[test]
fn the_targets_of_a_split_equal_the_original_at_every_revision() {
    let reached = check(400);
    let counts = [
        reached.aborts,
        reached.floors_above_revision,
        reached.floors_with_events,
        reached.compactions_during_copy,
        reached.commits_after_seal,
        reached.conflicts,
        reached.commits_out_of_order,
        reached.partial_revisions,
    ];
    assert!(counts.iter().all(|count| *count >= 5), "{reached:?}");
}

#[test]
fn the_planted_defects_of_the_copy_are_found() {
    use Defect::{CopiedPastPrepared, ImportAtAnyCursor, OpenedBeforeDrained, ReopenOfAnyAttempt, SealedPrepares};
    for defect in [OpenedBeforeDrained, CopiedPastPrepared, SealedPrepares, ImportAtAnyCursor, ReopenOfAnyAttempt] {
        plant(Some(defect));
        let is_found = std::panic::catch_unwind(|| check(2000)).is_err();
        plant(None);
        assert!(is_found, "{defect:?}");
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn many_more_splits_equal_their_originals() {
        check(8_000);
    }
}
