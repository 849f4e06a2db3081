//! Each file operation of the engine and of the log fails once, with a full disk or an I/O error. The work then either
//! continues or stops with a fault, and the files always open again with everything that was reported as durable.

use std::ops::Bound;
use std::path::Path;
use std::sync::Arc;

use base::{Fault, GroupId, Index};
use bytes::Bytes;
use kernel::Record;
use mvcc::{Batch, Engine, Space};
use storage::Effort;
use storage::disk::{OsDisk, SyncMode, is_full};
use storage::engine::{LsmEngine, MARK_KEY, copy_engine};
use storage::wal::{Wal, WalOptions};

use crate::engine_basic::{TINY, mark_row, open_latest, rows};
use crate::engine_reclaim::{Garbage, memory_directory};
use crate::wal_basic::{IDENTITY, SMALL, entry, mark};
use test_machine::failing_calls::fail_call;

const GROUP: GroupId = GroupId(1);

/// Runs `work` once for each of its file operations and each error. It records what is durable, which `check` verifies.
/// No operation of `prepare` fails.
fn fail_each_call<Durable: Default + Send>(
    prepare: impl Fn(&Path),
    work: fn(&Path, &mut Durable) -> Result<(), Fault>,
    check: impl Fn(&Path, &Durable) -> Result<(), String>,
) {
    for errno in [libc::ENOSPC, libc::EIO] {
        for nth in 0.. {
            let folder = memory_directory();
            prepare(folder.path());
            let mut durable = Durable::default();
            let (result, call) = match fail_call(nth, errno, || work(folder.path(), &mut durable)) {
                Ok(outcome) => outcome,
                Err(error) => return test_machine::skip_for_lack_of(&format!("seccomp notifications ({error})")),
            };
            if let Err(problem) = check(folder.path(), &durable) {
                panic!("errno {errno} of operation {nth}, system call {call:?}, gave {result:?}; then: {problem}");
            }
            if call.is_none() {
                assert_eq!(result, Ok(()));
                assert!(nth > 50, "only {nth} operations were intercepted");
                break;
            }
        }
    }
}

/// The rows of a store at a mark, without the mark: a small one and a blob.
fn state(at: u64) -> Vec<(Bytes, Bytes)> {
    let row = |key: &'static str, bytes| (Bytes::from(key), Bytes::from(vec![at as u8; bytes]));
    if at == 0 { Vec::new() } else { vec![row("cblob", 2 * TINY.inline_bytes_max), row("csmall", 1)] }
}

fn spaces() -> [Space; 2] {
    [Space::FIRST, Space::of(GROUP).expect("a group")]
}

/// The mark of a store, if its rows are those of that mark.
fn stored_mark(engine: &LsmEngine, space: Space) -> Result<u64, String> {
    let at = engine.applied_mark(space).map_err(|fault| fault.to_string())?.map_or(0, |mark| mark.position.index.0);
    let mut found = rows(&*space.view(engine.view()));
    found.retain(|(key, _)| key != MARK_KEY);
    if found == state(at) { Ok(at) } else { Err(format!("{space:?} has {found:?} at mark {at}")) }
}

/// Flushes, compacts, and installs snapshots both as a new tree and into the existing one. As in a member, only a full
/// disk lets the work continue.
fn use_engine(root: &Path, durable: &mut [u64; 2]) -> Result<(), Fault> {
    let succeeds = |result: Result<(), Fault>| match result {
        Err(fault) if is_full(&fault) => Ok(false),
        other => other.map(|()| true),
    };
    let install = |engine: &LsmEngine, space, at| {
        let mut builder = engine.builder(space)?;
        builder.ingest(state(at))?;
        engine.install(builder.finish(&mark(at, 1))?)
    };
    let engine = open_latest(root, TINY)?;
    install(&engine, Space::FIRST, 1)?;
    durable[0] = 1;
    // While a view is open, old lists of tables stay. The compaction then removes them after it has activated its own.
    let view = engine.view();
    for at in 2..=3 {
        let rows = state(at).into_iter().map(|(key, value)| (key, Some(value)));
        engine.write(Batch { rows: rows.chain([mark_row(&mark(at, 1))]).collect() })?;
        if succeeds(engine.flush_all())? {
            durable[0] = at;
        }
    }
    drop(view);
    // Scans make a compaction due.
    for _ in 0..4 {
        engine.view().scan(Bound::Unbounded, Bound::Unbounded).try_for_each(|row| row.map(drop))?;
    }
    succeeds(engine.compact().map(drop))?;
    if succeeds(install(&engine, spaces()[1], 7))? {
        durable[1] = 7;
    }
    drop(engine);
    open_latest(root, TINY).map(drop)
}

fn check_engine(root: &Path, durable: &[u64; 2]) -> Result<(), String> {
    let engine = open_latest(root, TINY).map_err(|fault| fault.to_string())?;
    for (space, durable) in spaces().into_iter().zip(durable) {
        let at = stored_mark(&engine, space)?;
        if at < *durable {
            return Err(format!("{space:?} is at mark {at}, although {durable} was durable"));
        }
    }
    engine.reclaim_all(Effort::Thorough).map_err(|fault| fault.to_string())
}

const ENTRY_BYTES: usize = 9000;

fn open_log(root: &Path, may_create: bool) -> Result<(Wal, storage::wal::RecoveredLog), Fault> {
    Wal::open(Arc::new(OsDisk::new(root, SyncMode::Durable)), IDENTITY, WalOptions { may_create, ..SMALL })
}

/// Appends through several segments, which are created, released and reused. `durable` is the last synced entry.
fn use_log(root: &Path, durable: &mut u64) -> Result<(), Fault> {
    let (mut wal, _) = open_log(root, true)?;
    for index in 1..=10 {
        let compaction = Record::Compact { base: mark(index - 1, 1).position, keep_suffix: true };
        let append = Record::Append(vec![entry(index, 1, ENTRY_BYTES)].into());
        let records = std::iter::once(append).chain((index > 1).then_some(compaction)).collect();
        wal.append(wal.next_lsn(), &[(GROUP, records)])?;
        wal.sync()?;
        *durable = index;
        while wal.maintain()? {}
    }
    drop(wal);
    open_log(root, false).map(drop)
}

fn check_log(root: &Path, durable: &u64) -> Result<(), String> {
    let (wal, _) = open_log(root, *durable == 0).map_err(|fault| fault.to_string())?;
    let last = wal.reader().last(GROUP).unwrap_or_default();
    let loaded = wal.reader().load(GROUP, last, last.next(), usize::MAX).map_err(|fault| fault.to_string())?;
    let is_intact = last == Index(0) || loaded == storage::wal::Loaded::Entries(vec![entry(last.0, 1, ENTRY_BYTES)]);
    if last.0 >= *durable && is_intact { Ok(()) } else { Err(format!("the log ends at {last}, not {durable}")) }
}

#[test]
fn the_log_opens_after_the_failure_of_any_file_operation() {
    fail_each_call(|_| (), use_log, check_log);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn no_failure_of_a_file_operation_of_a_reclamation_loses_or_revives_a_row() {
        let template = tempfile::tempdir().expect("a directory");
        let expected = Garbage::write(template.path());
        let work = |root: &Path, _: &mut ()| {
            let engine = open_latest(root.join("engine"), Garbage::OPTIONS)?;
            // After a full disk the engine is used further, which must not activate anything that has failed.
            Garbage::free(&engine).or_else(|fault| if is_full(&fault) { Ok(()) } else { Err(fault) })?;
            engine.write(Batch { rows: vec![("cabsent".into(), None)] })?;
            engine.flush_all().or_else(|fault| if is_full(&fault) { Ok(()) } else { Err(fault) })
        };
        let prepare = |root: &Path| copy_engine(template.path(), &root.join("engine")).expect("a copy");
        fail_each_call(prepare, work, |root, ()| expected.check(&root.join("engine")));
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn the_engine_opens_after_the_failure_of_any_file_operation() {
        fail_each_call(|_| (), use_engine, check_engine);
    }
}
