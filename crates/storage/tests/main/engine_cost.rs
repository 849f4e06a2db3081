//! The bytes that a request reads from the tables do not grow with the store. Each test compares two stores, ten times
//! apart, whose caches are much smaller than their data.

use base::Revision;
use bytes::Bytes;
use mvcc::{Command, Compact, Engine as _, Machine, Put, RangeRequest, Space};
use storage::{EngineOptions, LsmEngine};

use crate::wal_basic::mark;

const OPTIONS: EngineOptions = EngineOptions {
    cache_bytes: 16 << 10,
    memtable_bytes: 6 << 20,
    sealed_max: 2,
    compression: false,
    inline_bytes_max: 128 << 10,
};

/// The bytes that this thread reads from files during `work`.
fn bytes_read(work: impl FnOnce()) -> u64 {
    let total = || -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").expect("the counters of this thread");
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).expect("the bytes read")
    };
    let before = total();
    work();
    total() - before
}

fn key(number: u64) -> Bytes {
    format!("c/registry/pods/{number:08}").into()
}

#[test]
fn a_get_in_a_restored_store_reads_no_whole_index_or_filter() {
    const GETS: u64 = 20;
    let bytes_per_get = |rows: u64| {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = LsmEngine::open(directory.path(), OPTIONS).expect("an engine");
        let mut builder = engine.builder(Space::FIRST).expect("a builder");
        builder.ingest((0..rows).map(|number| (key(number), Bytes::from_static(&[7; 100])))).expect("rows");
        engine.install(builder.finish(&mark(1, 1)).expect("a tree")).expect("an installation");
        while engine.maintain().expect("maintenance") {}
        drop(engine);
        let view = LsmEngine::open(directory.path(), OPTIONS).expect("a restart").view();
        let get = |nth| assert!(view.get(&key(nth * rows / GETS)).expect("a read").is_some());
        bytes_read(|| (0..GETS).for_each(get)) / GETS
    };
    let found = [10_000, 100_000].map(bytes_per_get);
    assert!(found.iter().all(|bytes| *bytes < 30_000), "{found:?}");
}

#[test]
fn a_page_of_an_earlier_revision_does_not_read_the_swept_history_of_later_keys() {
    let bytes_per_page = |keys: u64| {
        let directory = tempfile::tempdir().expect("a directory");
        let engine = LsmEngine::open(directory.path(), OPTIONS).expect("an engine");
        let mut machine = Machine::open(&engine).expect("a state machine");
        let mut execute = |commands: Vec<Command>| {
            let mut apply = machine.begin(engine.view()).expect("a view");
            for command in commands {
                apply.command(&command.encode(), false).expect("a command");
            }
            engine.write(apply.finish(Bytes::new()).0).expect("a write");
            engine.flush_all().expect("a flush");
            mvcc::state(&*engine.view()).expect("the state").revision
        };
        let put = |key, bytes| Command::Put(Put { key, value: vec![7; bytes].into(), ..Put::default() });
        let write_all = || (0..keys).map(|number| put(key(number), 2000)).collect();
        execute(write_all());
        let revision: Revision = execute(write_all());
        execute(vec![Command::Compact(Compact { revision })]);
        // So many that the deleted keys are looked up in the history, and not in the events.
        execute((0..3000).map(|number| put(format!("z{number}").into(), 1)).collect());
        let sweep = mvcc::sweep(&*engine.view(), usize::MAX).expect("a sweep");
        assert!(sweep.done);
        engine.write(sweep.batch).expect("a write");
        engine.flush_all().expect("a flush");

        let page = RangeRequest { key: "c".into(), range_end: "d".into(), limit: 10, revision, ..Default::default() };
        bytes_read(|| {
            let found = mvcc::range(&*engine.view(), &page).expect("a page").result;
            assert_eq!((found.kvs.len(), found.count), (10, keys as i64));
        })
    };
    let [small, large] = [1_000, 10_000].map(bytes_per_page);
    assert!(large < 2 * small, "{small} and {large} bytes");
}
