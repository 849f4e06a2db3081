//! Compares several groups in one engine with one in-memory engine each, under random batches, flushes, compactions and
//! restarts, while snapshots are installed and groups are removed.

use std::assert_matches;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use base::{GroupId, Prng};
use bytes::Bytes;
use mvcc::{Batch, Engine, GroupEngine, Machine, MemEngine, Space, View};
use proptest::prelude::*;
use storage::Effort;
use storage::engine::{LsmEngine, MARK_KEY, copy_engine};
use storage::snapshot::{SnapshotReader, SnapshotWriter};

use crate::engine_basic::{TINY, mark_row, open_latest, rows};
use crate::wal_basic::mark;

const GROUPS: [u64; 4] = [0, 1, 2, 513];

pub(crate) fn space(group: u64) -> Space {
    Space::of(GroupId(group)).expect("a small number")
}

fn store(engine: &Arc<LsmEngine>, group: u64) -> GroupEngine<LsmEngine> {
    GroupEngine::new(Arc::clone(engine), space(group))
}

/// The batch that brings a group to mark `at`: the same in every run, and another one for every group.
fn batch(seed: u64, group: u64, at: u64) -> Batch {
    let mut prng = Prng::new(seed ^ (group << 32 | at).wrapping_mul(0x9E37_79B9_7F4A_7C15));
    let mut rows = vec![mark_row(&mark(at, 1))];
    for _ in 0..1 + prng.below(10) {
        let kind = ["c", "h", "k", "l", "r", "s"][prng.below(6) as usize];
        let value = (prng.below(3) > 0).then(|| Bytes::from(vec![at as u8; prng.below(300) as usize]));
        rows.push((Bytes::from(format!("{kind}{:03}", prng.below(60))), value));
    }
    rows.sort();
    rows.dedup_by(|later, earlier| later.0 == earlier.0);
    Batch { rows }
}

fn state_at(seed: u64, group: u64, at: u64) -> MemEngine {
    let engine = MemEngine::new();
    (1..=at).for_each(|at| engine.write(batch(seed, group, at)).expect("write"));
    engine
}

fn persisted(engine: &LsmEngine, group: u64) -> u64 {
    engine.persisted_mark(space(group)).expect("mark").map_or(0, |mark| mark.position.index.0)
}

/// Sends the snapshot of a group as it would travel, and installs it.
fn install(engine: &LsmEngine, group: u64, state: &dyn Engine, at: u64) {
    let mut reader = SnapshotReader::new(state.view());
    let mut writer = SnapshotWriter::new(engine.builder(space(group)).expect("builder"));
    while let Some(chunk) = reader.next_chunk().expect("chunk") {
        writer.take(chunk.bytes).expect("take");
    }
    engine.install(writer.finish().expect("whole").finish(&mark(at, 1)).expect("built")).expect("install");
}

/// An engine with several groups, and what each should hold.
struct Run {
    seed: u64,
    /// Gone only while it is opened again.
    engine: Option<Arc<LsmEngine>>,
    /// How far each group's log is.
    at: [u64; GROUPS.len()],
    models: [MemEngine; GROUPS.len()],
    views: Vec<(Box<dyn View>, Box<dyn View>)>,
}

impl Run {
    fn engine(&self) -> &Arc<LsmEngine> {
        self.engine.as_ref().expect("it is open")
    }

    fn check(&self) {
        for (which, group) in GROUPS.into_iter().enumerate() {
            let (at, model) = (self.at[which], &self.models[which]);
            assert_eq!(rows(&*store(self.engine(), group).view()), model.rows(), "group {group} at {at}");
            let applied = self.engine().applied_mark(space(group)).expect("mark");
            assert_eq!(applied.map_or(0, |mark| mark.position.index.0), at);
        }
        for (real, model) in &self.views {
            assert_eq!(rows(&**real), rows(&**model), "a view changed");
        }
    }

    fn write(&mut self, which: usize) {
        self.at[which] += 1;
        let batch = batch(self.seed, GROUPS[which], self.at[which]);
        store(self.engine(), GROUPS[which]).write(batch.clone()).expect("write");
        self.models[which].write(batch).expect("write");
    }

    fn step(&mut self, prng: &mut Prng, root: &Path) {
        let which = prng.below(GROUPS.len() as u64) as usize;
        let group = GROUPS[which];
        match prng.below(16) {
            0..=7 => (0..=prng.below(12)).for_each(|_| self.write(which)),
            8 | 9 => {
                self.engine().maintain().expect("maintain");
            }
            10 if self.views.len() < 4 => {
                let real = [store(self.engine(), group).view(), self.engine().stream_view(space(group))];
                self.views.extend(real.into_iter().map(|real| (real, self.models[which].view())));
            }
            10 => self.views.clear(),
            11 | 12 => {
                self.at[which] += prng.below(20);
                self.models[which] = state_at(self.seed, group, self.at[which]);
                install(self.engine(), group, &self.models[which], self.at[which]);
                // The snapshot of an empty store has a mark of its own.
                self.models[which].write(Batch { rows: vec![mark_row(&mark(self.at[which], 1))] }).expect("write");
                assert_eq!(persisted(self.engine(), group), self.at[which]);
            }
            13 if which > 0 => {
                self.engine().forget(space(group)).expect("forget");
                (self.at[which], self.models[which]) = (0, MemEngine::new());
                assert_eq!(self.engine().persisted_mark(space(group)), Ok(None));
            }
            14 => self.restart(root),
            _ => self.engine().flush_all().expect("flush"),
        }
    }

    /// What was not flushed is lost, each group has the state of its own mark, and the log replays the rest.
    fn restart(&mut self, root: &Path) {
        self.views.clear();
        self.engine = None;
        let engine = Arc::new(open_latest(root, TINY).expect("reopen"));
        let marked = GROUPS.map(space).into_iter().filter(|space| engine.persisted_mark(*space) != Ok(None));
        assert_eq!(engine.groups(), marked.collect::<Vec<_>>());
        for (group, at) in GROUPS.into_iter().zip(self.at) {
            let kept = persisted(&engine, group);
            assert!(kept <= at, "group {group}: mark {kept} was never written");
            let mut left = rows(&*store(&engine, group).view());
            if kept == 0 {
                left.retain(|(key, _)| key != MARK_KEY);
            }
            assert_eq!(left, state_at(self.seed, group, kept).rows(), "group {group} at {kept}");
            for at in kept + 1..=at {
                store(&engine, group).write(batch(self.seed, group, at)).expect("write");
            }
        }
        self.engine = Some(engine);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_group_behaves_like_a_separate_engine(seed in any::<u64>(), steps in 10u64..100) {
        let dir = tempfile::tempdir().expect("temporary directory");
        let engine = Some(Arc::new(open_latest(dir.path(), TINY).expect("open")));
        let models = [(); GROUPS.len()].map(|()| MemEngine::new());
        let mut run = Run { seed, engine, at: [0; GROUPS.len()], models, views: Vec::new() };
        let mut prng = Prng::new(seed);
        for _ in 0..steps {
            run.step(&mut prng, dir.path());
            run.check();
        }
        run.restart(dir.path());
        run.check();
    }
}

#[test]
fn others_write_while_a_group_is_replaced_and_its_own_writers_wait() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let engine = Arc::new(open_latest(dir.path(), TINY).expect("open"));
    let over = AtomicBool::new(false);
    let (other, own) = std::thread::scope(|scope| {
        let (engine, over) = (&engine, &over);
        let writer = scope.spawn(move || {
            let mut at = 0;
            while !over.load(Ordering::Relaxed) {
                at += 1;
                store(engine, 2).write(batch(7, 2, at)).expect("write");
                if at % 50 == 0 {
                    engine.maintain().expect("maintain");
                }
            }
            at
        });
        // What a sweep does: rows of the group come without its log, at any time.
        let sweeper = scope.spawn(move || {
            let mut count: u64 = 0;
            while !over.load(Ordering::Relaxed) {
                count += 1;
                let row = (Bytes::from_static(b"msweep"), Some(Bytes::from(count.to_string())));
                store(engine, 1).write(Batch { rows: vec![row] }).expect("write");
            }
            count
        });
        for round in 1..=12 {
            install(engine, 1, &state_at(7, 1, round * 25), round * 25);
            assert_eq!(persisted(engine, 1), round * 25);
        }
        over.store(true, Ordering::Relaxed);
        (writer.join().expect("writer"), sweeper.join().expect("sweeper"))
    });
    assert!(other > 0 && own > 0, "{other} and {own} batches");
    assert_eq!(rows(&*store(&engine, 2).view()), state_at(7, 2, other).rows());
    let mut kept = rows(&*store(&engine, 1).view());
    kept.retain(|(key, _)| key != "msweep");
    assert_eq!(kept, state_at(7, 1, 300).rows());
}

#[test]
fn a_snapshot_with_rows_that_a_group_cannot_have_is_refused() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let engine = open_latest(dir.path(), TINY).expect("open");
    for (group, key) in [(1, "uroot"), (1, "a"), (1, "C\0\x02k"), (0, "C\0\x02k"), (1, "")] {
        let mut builder = engine.builder(space(group)).expect("builder");
        let taken = builder.ingest([(Bytes::from(key), Bytes::new())]);
        assert_matches!(taken, Err(base::Fault::Corrupt { .. }), "{key:?} in group {group}: {taken:?}");
    }
}

#[test]
fn more_installations_than_level_0_can_record_need_no_other_compaction() {
    const INSTALLATIONS: u64 = 260;
    let dir = tempfile::tempdir().expect("temporary directory");
    let engine = open_latest(dir.path(), TINY).expect("open");
    // Each one changes the mark, so all their runs overlap.
    let state = state_at(0, 1, 1);
    (1..=INSTALLATIONS).for_each(|at| install(&engine, 1, &state, at));
    assert!(engine.stats().level0_runs <= u64::from(u8::MAX), "{:?}", engine.stats());
    drop(engine);
    assert_eq!(persisted(&open_latest(dir.path(), TINY).expect("open again"), 1), INSTALLATIONS);
}

const CHILD: &str = "SINEW_TEST_GROUPS_DIRECTORY";

/// Not a test of its own: the process that the next test kills. It says what it does, so that it dies at all stages.
#[test]
fn child_that_installs_until_it_is_killed() {
    let Ok(directory) = std::env::var(CHILD) else { return };
    let engine = Arc::new(open_latest(&directory, TINY).expect("open"));
    let (mut other, own) = (persisted(&engine, 2), persisted(&engine, 1));
    for at in own + 1..u64::MAX {
        for _ in 0..20 {
            other += 1;
            store(&engine, 2).write(batch(7, 2, other)).expect("write");
        }
        engine.maintain().expect("maintain");
        println!("\nbuilding {at}");
        install(&engine, 1, &state_at(7, 1, at), at);
        println!("\ninstalled {at}");
    }
}

#[test]
fn after_kill_nine_in_an_installation_every_group_has_the_state_of_its_mark() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let mut last = 0;
    for lines in [1, 2, 7, 12, 31] {
        let mut child = Command::new(std::env::current_exe().expect("own program"))
            .args(["--exact", "engine_groups::child_that_installs_until_it_is_killed", "--nocapture"])
            .env(CHILD, dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("start");
        let said = BufReader::new(child.stdout.take().expect("a pipe")).lines().map(|line| line.expect("a line"));
        let said = said.filter(|line| line.starts_with("building") || line.starts_with("installed"));
        let printed: Vec<_> = said.take(lines).collect();
        child.kill().expect("kill -9");
        child.wait().expect("wait");
        assert_eq!(printed.len(), lines, "the child ended by itself: {printed:?}");
        let engine = Arc::new(open_latest(dir.path(), TINY).expect("open after kill -9"));
        for group in [1, 2] {
            let kept = persisted(&engine, group);
            assert_eq!(
                rows(&*store(&engine, group).view()),
                state_at(7, group, kept).rows(),
                "group {group} at {kept}"
            );
        }
        let kept = persisted(&engine, 1);
        let promised = printed.iter().filter(|line| line.starts_with("installed")).count() as u64;
        assert!(kept >= last + promised, "installed up to {}, and {kept} is left", last + promised);
        last = kept;
    }
}

/// What a member of release 0.1 left behind opens as it is, and others find space beside it.
#[test]
fn a_tree_of_release_0_1_takes_in_other_groups() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let root = dir.path().join("engine");
    let left = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/data/0.1/data/engine");
    copy_engine(&left, &root).expect("copy");
    let engine = Arc::new(open_latest(&root, TINY).expect("open"));
    let (own, kept) = (rows(&*engine.view()), persisted(&engine, 0));
    let machine = Machine::open(&*engine).expect("sound rows");
    assert!(machine.state().keys > 0 && kept > 0 && engine.groups() == [Space::FIRST]);
    install(&engine, 1, &state_at(3, 1, 40), 40);
    engine.reclaim_all(Effort::Thorough).expect("compact");
    drop(engine);
    let engine = Arc::new(open_latest(&root, TINY).expect("reopen"));
    assert_eq!((persisted(&engine, 0), persisted(&engine, 1)), (kept, 40));
    assert_eq!(rows(&*store(&engine, 0).view()), own);
    assert_eq!(Machine::open(&store(&engine, 0)).expect("sound rows"), machine);
    assert_eq!(rows(&*store(&engine, 1).view()), state_at(3, 1, 40).rows());
}

/// A directory of before has no rows of other groups: they come and go beside its own.
#[test]
fn the_first_group_keeps_its_rows_byte_for_byte() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let engine = Arc::new(open_latest(dir.path(), TINY).expect("open"));
    engine.write(batch(1, 0, 1)).expect("write without a group");
    let alone = rows(&*engine.view());
    assert!(alone.iter().any(|(key, _)| key == MARK_KEY));
    store(&engine, 1).write(batch(1, 1, 1)).expect("write");
    assert_eq!(rows(&*store(&engine, 0).view()), alone);
    assert_eq!(rows(&*engine.stream_view(Space::FIRST)), alone, "a snapshot has the rows of one group");
    assert!(rows(&*engine.view()).len() > alone.len());
    engine.forget(space(1)).expect("forget");
    assert_eq!(rows(&*engine.view()), alone);
}

#[test]
fn the_size_on_disk_of_each_group_is_that_of_its_copy() {
    const BYTES: u64 = 2_000_000;
    let root = tempfile::tempdir().expect("dir");
    let options = storage::EngineOptions { memtable_bytes: 32 << 20, ..storage::EngineOptions::default() };
    let engine = Arc::new(LsmEngine::open(root.path(), options).expect("open"));
    engine.raise_format(base::ClusterVersion::LATEST);
    let mut prng = Prng::new(1);
    // Values that compress, random ones, and blobs, which are never compressed.
    let groups = [
        (1, 1000, 1, 1..BYTES / 5),
        (2, 1000, 255, BYTES * 9 / 10..BYTES * 12 / 10),
        (3, 200_000, 2, BYTES * 9 / 10..BYTES * 12 / 10),
    ];
    for (group, value_bytes, symbols, _) in &groups {
        let row = |key| {
            let value: Bytes = (0..*value_bytes).map(|_| prng.below(*symbols) as u8).collect();
            (Bytes::from(format!("c{key:05}")), Some(value))
        };
        let rows = (0..BYTES / *value_bytes).map(row).chain([mark_row(&mark(1, 1))]).collect();
        store(&engine, *group).write(Batch { rows }).expect("write");
        assert!(engine.group_sizes()[&space(*group)].disk_bytes > BYTES * 9 / 10, "buffers count in full");
    }
    engine.reclaim_all(Effort::Thorough).expect("compact");
    assert!(engine.survey());
    for (group, _, _, expected) in groups {
        let estimate = engine.group_sizes()[&space(group)].disk_bytes;
        assert!(expected.contains(&estimate), "group {group}: {estimate}");
        let mut builder = engine.builder(space(group)).expect("a builder");
        builder.ingest(rows(&*engine.stream_view(space(group)))).expect("rows");
        // Up to half of the rows are still in memory.
        let copied = builder.disk_bytes();
        assert!((expected.start..expected.end + BYTES / 2).contains(&copied), "group {group}: {copied}");
    }
}

#[test]
fn the_size_of_each_group_is_estimated_until_its_rows_are_deleted() {
    const VALUE_BYTES: u64 = 1000;
    let root = tempfile::tempdir().expect("dir");
    let engine = Arc::new(LsmEngine::open(root.path(), storage::EngineOptions::default()).expect("open"));
    let counts = [(0, 500), (1, 3000), (513, 1000)];
    for (group, count) in counts {
        let row = |key| (Bytes::from(format!("c{key:05}")), Some(Bytes::from(vec![7; VALUE_BYTES as usize])));
        let rows = (0..count).map(row).chain([mark_row(&mark(1, 1))]).collect();
        store(&engine, group).write(Batch { rows }).expect("write");
    }
    let check = |counts: &[(u64, u64)]| {
        assert!(engine.survey());
        let sizes = engine.group_sizes();
        assert!(sizes.keys().copied().eq(counts.iter().map(|(group, _)| space(*group))), "{sizes:?}");
        for (group, count) in counts {
            assert!(
                sizes[&space(*group)].bytes().abs_diff(count * VALUE_BYTES) < count * VALUE_BYTES / 10,
                "{sizes:?}"
            );
        }
    };
    engine.flush_all().expect("flush");
    check(&counts);
    // Tables below level 0 have a partitioned index.
    engine.reclaim_all(Effort::Thorough).expect("compact");
    check(&counts);
    engine.forget(space(1)).expect("forget");
    check(&[counts[0], counts[2]]);
    engine.reclaim_all(Effort::Thorough).expect("compact");
    check(&[counts[0], counts[2]]);
    assert!(engine.stats().disk_bytes.0 < 2000 * VALUE_BYTES);
}
