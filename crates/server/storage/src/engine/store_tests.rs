//! Tests views at every stage of a flush.

use std::ops::Bound;

use mvcc::{Engine, MemEngine, View};

use super::*;

type Views = Vec<(Box<dyn View>, Box<dyn View>)>;

fn store(root: &Path) -> Arc<Store> {
    store_with(root, EngineOptions::default().cache_bytes)
}

fn store_with(root: &Path, cache_bytes: u64) -> Arc<Store> {
    let options = EngineOptions { memtable_bytes: 1 << 20, cache_bytes, ..EngineOptions::default() };
    let caches = Caches::new(1 << 20);
    Arc::new(Store::create(root, 1, options, &caches).expect("create"))
}

fn reclaim(store: &Arc<Store>) {
    let mut reclamation = store.begin_reclamation(crate::Effort::Thorough).expect("a flush");
    while store.reclaim(&mut reclamation).expect("a step") {}
}

/// Of rows that are held in memory.
const TAGS: [char; 3] = ['c', 'k', 'l'];

fn batch(at: u64) -> Batch {
    let row = |sub: u64| {
        let value = (!(at + sub).is_multiple_of(4)).then(|| Bytes::from(format!("{at}")));
        let tag = TAGS[usize::try_from(sub % 3).expect("below 3")];
        (Bytes::from(format!("{tag}{:03}", (at * 7 + sub * 3) % 40)), value)
    };
    let mut rows: Vec<_> = (0..8).map(row).collect();
    // Rows that the buffer puts in order later.
    rows.extend((0..3).map(|sub| (Bytes::from(format!("h{:03}", (at * 5 + sub * 11) % 30)), row(sub).1)));
    rows.push((MARK_KEY.into(), Some(Bytes::from(format!("{at}")))));
    rows.sort();
    rows.dedup_by(|later, earlier| later.0 == earlier.0);
    Batch { rows }
}

fn write(store: &Store, model: &MemEngine, batches: std::ops::Range<u64>) {
    for at in batches {
        store.write(batch(at)).expect("write");
        model.write(batch(at)).expect("write");
    }
}

fn view(store: &Arc<Store>, model: &MemEngine, views: &mut Views) {
    views.push((Box::new(Arc::clone(store).view()), model.view()));
    views.push((Box::new(Arc::clone(store).pinned_view()), model.view()));
}

/// The number of a view that does not show what the model does.
fn check(views: &Views) -> Option<usize> {
    let bounds = |from, to| (Bound::Included(Bytes::from_static(from)), Bound::Excluded(Bytes::from_static(to)));
    let scans = [(Bound::Unbounded, Bound::Unbounded), bounds(b"c", b"d"), bounds(b"k", b"l"), bounds(b"k01", b"m")];
    let all = |view: &dyn View, back: bool| -> Vec<_> {
        let scans = scans.iter().map(|(from, to)| view.scan(from.clone(), to.clone()));
        let rows: Result<Vec<_>, _> = scans.flat_map(|rows| if back { Box::new(rows.rev()) } else { rows }).collect();
        rows.expect("rows")
    };
    let keys = TAGS.into_iter().flat_map(|tag| (0..40).map(move |key| format!("{tag}{key:03}")));
    let keys: Vec<_> = keys.collect();
    let gets = |view: &dyn View| -> Vec<_> { keys.iter().map(|key| view.get(key.as_bytes())).collect() };
    views.iter().position(|(real, model)| {
        all(&**real, false) != all(&**model, false)
            || all(&**real, true) != all(&**model, true)
            || gets(&**real) != gets(&**model)
    })
}

#[test]
fn views_stay_the_same_at_every_stage_of_a_flush() {
    views_stay_the_same(EngineOptions::default().cache_bytes);
}

#[test]
fn views_stay_the_same_without_resident_rows() {
    views_stay_the_same(0);
}

fn views_stay_the_same(cache_bytes: u64) {
    let dir = tempfile::tempdir().expect("temporary directory");
    let (store, model, mut views) = (store_with(dir.path(), cache_bytes), MemEngine::new(), Views::new());
    for round in 0..6 {
        let at = round * 100;
        write(&store, &model, at..at + 10);
        view(&store, &model, &mut views);
        write(&store, &model, at + 10..at + 20);
        store.seal();
        view(&store, &model, &mut views);
        write(&store, &model, at + 20..at + 30);
        store.seal();
        write(&store, &model, at + 30..at + 40);
        view(&store, &model, &mut views);
        let sealed = store.layers().sealed.clone();
        assert_eq!(sealed.len(), 2);
        store.write_tables(&sealed).expect("write tables");
        view(&store, &model, &mut views);
        write(&store, &model, at + 40..at + 50);
        store.seal();
        view(&store, &model, &mut views);
        assert_eq!(check(&views), None, "in the tree and still in the buffers");
        store.settle_buffers(&sealed, store.next_resident(&sealed));
        assert_eq!(store.layers().sealed.len(), 1, "sealed meanwhile");
        assert_eq!(store.persisted_mark(Space::FIRST), Some(Bytes::from(format!("{}", at + 29))));
        view(&store, &model, &mut views);
        assert_eq!(check(&views), None, "in the tree alone");
        store.remove_versions().expect("remove");
        while store.compact().expect("compact") {}
        assert!(store.flush().expect("flush"));
        assert_eq!(store.persisted_mark(Space::FIRST), Some(Bytes::from(format!("{}", at + 49))));
        view(&store, &model, &mut views);
        assert_eq!(check(&views), None, "after a compaction");
        assert_eq!(store.layers().resident.all(), cache_bytes > 0);
        if round % 2 == 1 {
            views.drain(..7);
            assert_eq!(check(&views), None, "after older views are gone");
        }
    }
    drop(views);
    store.settle_versions(Levels::of(&store.tree)).expect("settle");
    assert!(store.stats().memtable_bytes < 10_000, "buffers stay: {:?}", store.stats());
}

/// The two ways to get [`Store::settle_buffers`] wrong.
#[test]
fn a_buffer_that_leaves_too_early_is_noticed() {
    for registered in [false, true] {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (store, model, mut views) = (store(dir.path()), MemEngine::new(), Views::new());
        write(&store, &model, 0..10);
        store.seal();
        if registered {
            store.write_tables(&store.layers().sealed).expect("write tables");
        }
        let mut snapshots = store.snapshots.lock();
        snapshots.layers = Arc::new(snapshots.layers.without(1, snapshots.layers.resident.clone()));
        drop(snapshots);
        view(&store, &model, &mut views);
        assert_eq!(check(&views), Some(0), "tables registered: {registered}");
    }
}

#[test]
fn resident_rows_that_miss_a_flush_are_noticed() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let (store, model, mut views) = (store(dir.path()), MemEngine::new(), Views::new());
    write(&store, &model, 0..10);
    store.seal();
    let sealed = store.layers().sealed.clone();
    store.write_tables(&sealed).expect("write tables");
    store.settle_buffers(&sealed, store.layers().resident.clone());
    view(&store, &model, &mut views);
    assert_eq!(check(&views), Some(0));
}

#[test]
fn many_leases_do_not_drive_out_current_rows() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = store_with(dir.path(), 100_000);
    let rows = (0..1000u32).map(|number| (Bytes::from(format!("l{number:06}")), Some(Bytes::from(vec![7; 100]))));
    store.write(Batch { rows: [("c".into(), Some("1".into()))].into_iter().chain(rows).collect() }).expect("write");
    store.seal();
    assert!(store.flush().expect("flush"));
    assert!(!store.layers().resident.all() && store.stats().resident_bytes.is_some());
    let view = Arc::clone(&store).view();
    let found = |key: &str| view.get(key.as_bytes()).expect("read").is_some();
    assert!(found("c") && found("l000007") && !found("c7") && !found("l7"));
}

#[test]
fn resident_rows_are_evicted_when_they_grow_and_reloaded_when_they_shrink() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = store_with(dir.path(), 100_000);
    let put = |range: std::ops::Range<u32>, value: Option<Bytes>| {
        let rows = range.map(|number| (Bytes::from(format!("c{number:06}")), value.clone())).collect();
        store.write(Batch { rows }).expect("write");
        store.seal();
        assert!(store.flush().expect("flush"));
        store.stats().resident_bytes
    };
    let value = Some(Bytes::from(vec![7; 500]));
    assert!(put(0..10, value.clone()).is_some_and(|bytes| bytes > 5000));
    assert_eq!(put(10..1000, value), None);
    assert!(!store.flush().expect("nothing to flush"));
    assert_eq!(store.stats().resident_bytes, None);
    assert_eq!(put(10..1000, None), None, "the tables are as large as before");
    reclaim(&store);
    assert!(!store.flush().expect("nothing to flush"));
    let rows: Vec<_> =
        Arc::clone(&store).view().scan(Bound::Included("c".into()), Bound::Excluded("d".into())).collect();
    assert_eq!(rows.len(), 10);
    assert!(store.stats().resident_bytes.is_some_and(|bytes| bytes < 50_000), "{:?}", store.stats());
    drop(store);
    let (options, caches) = (EngineOptions::default(), Caches::new(1 << 20));
    let store = Store::open(dir.path(), 1, options, &caches, Loading::Strict).expect("open");
    assert_eq!(store.stats().resident_bytes, None, "a start reads nothing");
    store.flush().expect("nothing to flush");
    assert!(store.stats().resident_bytes.is_some());
}

/// A crash between the tables of a replaced group and the list of tables: the old rows are all there. One after it: the
/// new ones are.
#[test]
fn the_rows_of_a_group_are_replaced_at_one_moment() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let group = Space::of(base::GroupId(5)).expect("a small number");
    let (store, new) = (store(&dir.path().join("a")), store(&dir.path().join("b")));
    let row = |key: String, value: &str| (Bytes::from(key), Some(Bytes::copy_from_slice(value.as_bytes())));
    let rows = |value: &str, keys: std::ops::Range<u32>| -> Vec<_> {
        keys.map(|key| row(format!("c{key:04}"), value)).chain([row("mmark".to_owned(), value)]).collect()
    };
    let other = Batch { rows: rows("other", 0..50) };
    store.write(other.clone()).expect("write");
    store.write(group.place(Batch { rows: rows("old", 0..300) }).expect("rows of a group")).expect("write");
    new.write(Batch { rows: rows("new", 200..500) }).expect("write");
    let left_by_a_crash = |name: &str| {
        let copy = dir.path().join(name);
        crate::engine::copy_engine(&dir.path().join("a"), &copy).expect("copy");
        Arc::new(Store::open(&copy, 1, EngineOptions::default(), &Caches::new(1 << 20), Loading::Strict).expect("open"))
    };
    let shown = |store: &Arc<Store>, space: Space| -> Vec<_> {
        let view = space.view(Box::new(Arc::clone(store).view()));
        all_rows(&*view).map(|row| row.map(|(key, value)| (key, Some(value))).expect("a row")).collect()
    };
    let is = |store: &Arc<Store>, value: &str, keys| {
        shown(store, group) == rows(value, keys) && store.persisted_mark(group) == Some(value.to_owned().into())
    };
    store.seal();
    assert!(store.flush().expect("flush"));
    let before = Arc::clone(&store).view();
    let tables = store
        .tables_with_changes(group, all_rows(&*group.view(Box::new(Arc::clone(&store).view()))), Some(&new))
        .expect("tables");
    assert!(is(&store, "old", 0..300) && is(&left_by_a_crash("before"), "old", 0..300));
    store.activate_tables(group, tables, false).expect("in force");
    assert!(is(&store, "new", 200..500) && is(&left_by_a_crash("after"), "new", 200..500));
    assert_eq!(before.get(&group.placed(b"c0000")), Ok(Some("old".into())), "a view from before");
    for store in [&store, &left_by_a_crash("others")] {
        assert_eq!(shown(store, Space::FIRST), other.rows);
    }
}

/// The way to get [`Store::activate_tables`] wrong: rows in memory that the tree does not have any more.
#[test]
fn resident_rows_that_outlive_a_replacement_are_noticed() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let (store, model, mut views) = (store(dir.path()), MemEngine::new(), Views::new());
    write(&store, &model, 0..10);
    store.seal();
    assert!(store.flush().expect("flush"));
    let tables = store.tables_with_changes(Space::FIRST, all_rows(&Arc::clone(&store).view()), None).expect("tables");
    store.register("install", tables).expect("registered");
    store.settle_versions(Levels::of(&store.tree)).expect("published");
    view(&store, &MemEngine::new(), &mut views);
    assert_eq!(check(&views), Some(0));
}

/// Writes and seals one row that needs a blob.
fn seal_large(store: &Store, fill: u8) -> Option<Bytes> {
    let value = Some(Bytes::from(vec![fill; store.options.inline_bytes_max + 1]));
    store.blobs.raise_format(base::ClusterVersion::LATEST);
    store.write(Batch { rows: vec![("c".into(), value.clone())] }).expect("write");
    store.seal();
    value
}

fn blob_count(store: &Store) -> usize {
    std::fs::read_dir(store.path.join(crate::engine::blobs::DIRECTORY)).expect("the blobs").count()
}

#[test]
fn a_blob_outlives_the_flush_that_replaces_it_until_that_is_published() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = store(dir.path());
    seal_large(&store, 1);
    store.flush().expect("flush");
    let value = seal_large(&store, 2).expect("a value");
    store.write_tables(&store.layers().sealed).expect("write tables");
    store.remove_blobs();
    assert_eq!(blob_count(&store), 2);
    store.settle_versions(Levels::of(&store.tree)).expect("published");
    store.remove_blobs();
    assert_eq!(blob_count(&store), 1);
    // The resident rows still have the old reference, but the buffer hides it.
    let view = Arc::clone(&store).view();
    assert!(view.scan(Bound::Included("c".into()), Bound::Excluded("d".into())).eq([Ok(("c".into(), value))]));
}

#[test]
fn a_failed_flush_deletes_its_own_blobs_only() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = store(dir.path());
    let old = seal_large(&store, 1);
    store.flush().expect("flush");
    let (new, fault) = (Some(Bytes::from(vec![2; 1 << 20])), Fault::Refused("interrupted".into()));
    let rows = [Ok(("c".into(), 9, new)), Ok(("h".into(), 9, old.clone())), Err(fault.clone())];
    assert_eq!(NewTables::write(&store, "flush", Format::Plain, u64::MAX, rows.into_iter()).err(), Some(fault));
    store.remove_blobs();
    assert_eq!(blob_count(&store), 1);
    assert!(Arc::clone(&store).view().get(b"c") == Ok(old));
}

const HISTORY_KEYS: u32 = 200;

/// Flushes one history row of every key for each revision, and runs the compactions that are due.
fn write_history(store: &Store, revisions: std::ops::Range<u32>) {
    for revision in revisions {
        let row = |key| (Bytes::from(format!("h{key:03}/{revision:03}")), Some(Bytes::from(vec![7; 256])));
        store.write(Batch { rows: (0..HISTORY_KEYS).map(row).collect() }).expect("write");
        store.seal();
        assert!(store.flush().expect("flush"));
        while store.compact().expect("compact") {}
    }
}

/// Reads keys as a range at `revision` does, and runs the compactions that are due. Returns the number of runs, in all
/// levels, that each scan had to search.
fn read_history(store: &Arc<Store>, keys: u32, revision: u32) -> usize {
    let runs = store.tree.current_version().iter_levels().map(|level| level.run_count()).sum();
    let view = Arc::clone(store).view();
    for key in 0..keys {
        let (first, last) = (Bytes::from(format!("h{key:03}/")), Bytes::from(format!("h{key:03}/{revision:03}")));
        let found = view.scan(Bound::Included(first), Bound::Included(last.clone())).next_back();
        assert_eq!(found.expect("a version").expect("read").0, last);
    }
    while store.compact().expect("compact") {}
    runs
}

#[test]
fn repeated_reads_of_the_past_search_one_run_however_long_history_is() {
    for revisions in [4, 40] {
        let dir = tempfile::tempdir().expect("temporary directory");
        let store = store(dir.path());
        write_history(&store, 0..revisions);
        read_history(&store, HISTORY_KEYS, revisions / 2);
        assert_eq!(read_history(&store, HISTORY_KEYS, revisions / 2), 1, "{revisions} revisions");
    }
}

#[test]
fn scans_bring_a_compaction_forward_when_current_rows_are_not_resident() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = store_with(dir.path(), 1 << 10);
    store.write(Batch { rows: vec![(Bytes::from("ckey"), Some(Bytes::from(vec![7; 2 << 10])))] }).expect("write");
    write_history(&store, 0..6);
    assert_eq!(store.stats().resident_bytes, None);
    assert_eq!(read_history(&store, 5, 3), 6);
    assert_eq!(read_history(&store, HISTORY_KEYS, 3), 6, "a few scans must not cause a compaction");
    assert_eq!(read_history(&store, HISTORY_KEYS, 3), 1);
}

#[test]
fn level_0_is_compacted_early_only_after_many_scans() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let store = store(dir.path());
    write_history(&store, 0..12);
    let runs = store.stats().level0_runs;
    read_history(&store, 5, 6);
    assert!(runs > 10 && store.stats().level0_runs == runs, "{runs} runs, then {:?}", store.stats());
    read_history(&store, HISTORY_KEYS, 6);
    write_history(&store, 12..24);
    assert_eq!(store.stats().level0_runs, 12, "the same scans must not cause a second compaction");
}

#[test]
fn tables_that_a_view_kept_through_a_compaction_are_deleted_by_the_compaction_thread() {
    let root = tempfile::tempdir().expect("temporary directory");
    let store = store(root.path());
    let files = || std::fs::read_dir(store.path.join("tables")).expect("the tables").count();
    for at in 0..3 {
        store.write(batch(at)).expect("write");
        store.seal();
        store.flush().expect("flush");
    }
    let view = Arc::clone(&store).view();
    reclaim(&store);
    assert!(files() > store.tree.table_count(), "the view needs the old tables");
    drop(view);
    assert_eq!(store.flush(), Ok(false));
    assert!(files() > store.tree.table_count(), "reads and writes would wait for a flush that deletes them");
    assert_eq!(store.compact(), Ok(false));
    assert_eq!(files(), store.tree.table_count());
}

#[test]
fn a_writer_waits_once_for_the_rows_that_were_written_while_compaction_is_behind() {
    let directory = tempfile::tempdir().unwrap();
    let store = store(directory.path());
    let delay_after = |runs, bytes| {
        store.level0_runs.store(runs, Ordering::Relaxed);
        store.write(Batch { rows: vec![("h".into(), Some(vec![0; bytes].into()))] }).unwrap();
        store.take_write_delay().as_millis()
    };
    store.write(Batch { rows: vec![("h".into(), Some(vec![0; 1 << 20].into()))] }).unwrap();
    assert_eq!([delay_after(96, 10), delay_after(96, 1 << 20), delay_after(96, 10)], [0, 800, 0]);
}
