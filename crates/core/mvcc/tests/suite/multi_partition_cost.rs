//! The cost of ranges over many partitions, in scans of the engine and in rows read.

use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::{Fault, Prng, Revision};
use bytes::Bytes;
use mvcc::partial::{Found, PAGE_BYTES_MAX, Query};
use mvcc::{
    Change, Command, Engine as _, EventBudget, EventCache, EventQuery, Joined, ListCounts, MemEngine, RangeRequest,
    Scan, SortOrder, Span, View,
};

use crate::group::Group;
use crate::store::{at, delete, put, span};
use crate::transaction::{committed, finish, part_of, prepare};

#[derive(Default)]
struct Cost {
    scans: AtomicUsize,
    rows: AtomicUsize,
    current_rows: AtomicUsize,
}

struct Metered(Box<dyn View>, Arc<Cost>);

impl View for Metered {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        self.0.get(key)
    }

    fn may_have_rows(&self, first: &[u8], last: &[u8]) -> bool {
        self.0.may_have_rows(first, last)
    }

    fn scan<'a>(&'a self, from: Bound<Bytes>, to: Bound<Bytes>) -> Scan<'a> {
        self.1.scans.fetch_add(1, Ordering::Relaxed);
        Box::new(self.0.scan(from, to).inspect(|row| {
            self.1.rows.fetch_add(1, Ordering::Relaxed);
            let is_current = row.as_ref().is_ok_and(|(key, _)| mvcc::row_kind(key[0]) == mvcc::CURRENT_ROWS);
            self.1.current_rows.fetch_add(is_current.into(), Ordering::Relaxed);
        }))
    }
}

fn name(key: usize) -> String {
    format!("k{key:05}")
}

/// Partitions that have the keys in turn.
struct Cluster {
    engine: Arc<MemEngine>,
    groups: Vec<Group>,
    revision: i64,
}

impl Cluster {
    fn new(partitions: u64, keys: usize) -> Self {
        let engine = Arc::new(MemEngine::new());
        let groups = (1..=partitions).map(|number| Group::latest(&engine, number)).collect();
        let mut cluster = Self { engine, groups, revision: 1 };
        (0..keys).for_each(|key| cluster.write(key, put(&name(key), "v")));
        cluster
    }

    fn write(&mut self, key: usize, command: Command) {
        self.revision += 1;
        let partition = key % self.groups.len();
        self.groups[partition].apply_at(self.revision, command);
    }

    fn view(&self, cost: &Arc<Cost>) -> Joined {
        let shared = Box::new(Metered(self.engine.view(), Arc::clone(cost)));
        Joined::of_groups(shared, self.groups.iter().map(|group| group.engine.space()), Revision(self.revision))
            .unwrap()
    }
}

#[test]
fn a_short_range_scans_only_the_partitions_that_have_its_keys_or_later_changes() {
    let mut cluster = Cluster::new(256, 1000);
    let before = cluster.revision;
    cluster.write(120, delete(&name(120), ""));
    for (revision, keys, scans) in [(0, 49, 49), (before, 50, 52)] {
        let cost = Arc::default();
        let found = mvcc::range(&cluster.view(&cost), &at(revision, span("k00100", "k00149\0"))).unwrap().result;
        assert_eq!((found.kvs.len(), cost.scans.load(Ordering::Relaxed)), (keys, scans), "at revision {revision}");
    }
}

#[test]
fn the_last_keys_of_a_range_cost_the_same_in_a_range_ten_times_as_long() {
    let rows_read = |partitions, keys: usize| {
        let (mut cluster, value) = (Cluster::new(partitions, 0), "v".repeat(32 << 10));
        (0..keys).for_each(|key| cluster.write(key, put(&name(key), &value)));
        let before = cluster.revision;
        cluster.write(keys - 1, delete(&name(keys - 1), ""));
        cluster.write(keys - 2, put(&name(keys - 2), "changed"));
        let cost = Arc::default();
        for (revision, count) in [(0, keys - 1), (before, keys)] {
            let range = RangeRequest { limit: 2, sort_order: SortOrder::Descend, ..at(revision, span("k", "l")) };
            let found = mvcc::range(&cluster.view(&cost), &range).unwrap().result;
            assert!(found.kvs.iter().map(|kv| &kv.key).eq([&name(count - 1), &name(count - 2)]), "at {revision}");
            assert_eq!((found.count as usize, found.more), (count, true));
            let query = Query::Page { range, counts: true, bytes_max: PAGE_BYTES_MAX };
            let Ok(Found::Page(page)) = query.run(&cluster.view(&cost)) else { panic!("no page") };
            assert_eq!((page.count as usize, page.kvs.len(), page.next), (count, 3, None));
        }
        cost.current_rows.load(Ordering::Relaxed)
    };
    for partitions in [1, 3] {
        let [short, long] = [200, 2000].map(|keys| rows_read(partitions, keys));
        assert!(long < 3 * short && long < 1000, "{short} and {long} rows in {partitions} partitions");
    }
}

/// Lists all keys in pages that the members serve in turn, beside deletions. Returns the number of rows read.
fn rows_of_list(keys: usize, members: usize) -> usize {
    let (mut cluster, cost) = (Cluster::new(16, keys), Arc::default());
    let members: Vec<_> = (0..members).map(|_| ListCounts::default()).collect();
    let mut request = RangeRequest { limit: 100, ..at(cluster.revision, span("k", "l")) };
    for (number, member) in members.iter().cycle().take(keys / 100).enumerate() {
        let page = member.range_whole(&cluster.view(&cost), &|_| true, &request, usize::MAX).unwrap().unwrap().result;
        assert_eq!(page.count as usize, keys - 100 * number);
        request.key = [&page.kvs[99].key[..], &[0]].concat().into();
        cluster.write(keys - 1 - number, delete(&name(keys - 1 - number), ""));
    }
    cost.rows.load(Ordering::Relaxed)
}

#[test]
fn a_paged_list_reads_each_key_a_bounded_number_of_times() {
    for (keys, members) in [(1000, 1), (6000, 1), (6000, 3)] {
        let rows = rows_of_list(keys, members);
        assert!(rows < 3 * members * keys, "{rows} rows for {keys} keys on {members} members");
    }
}

#[test]
fn remembered_counts_never_change_a_response() {
    let (mut cluster, counts, mut random) = (Cluster::new(4, 60), ListCounts::default(), Prng::new(1));
    for _ in 0..5000 {
        let key = random.below(60) as usize;
        match random.below(60) {
            0 => cluster.write(key, put(&name(key), "w")),
            1 => cluster.write(key, delete(&name(key), "")),
            _ => {}
        }
        let revision = [0, cluster.revision, cluster.revision - 1][random.below(3) as usize];
        let request = RangeRequest {
            limit: random.below(5) as i64,
            count_only: random.below(8) == 0,
            min_mod_revision: Revision(if random.below(8) == 0 { 30 } else { 0 }),
            sort_order: if random.below(8) == 0 { SortOrder::Descend } else { SortOrder::None },
            ..at(revision, span(&name(key), ["", "\0", "k00040"][random.below(3) as usize]))
        };
        let (view, bytes_max) = (cluster.view(&Arc::default()), 50 + random.below(200) as usize);
        let expected = mvcc::range_whole(&view, &request, bytes_max).unwrap();
        assert_eq!(counts.range_whole(&view, &|_| true, &request, bytes_max).unwrap(), expected, "{request:?}");
    }
}

#[test]
fn a_remembered_count_is_not_used_across_the_keys_of_an_open_transaction() {
    let (mut cluster, counts) = (Cluster::new(1, 20), ListCounts::default());
    cluster.revision += 1;
    let (txn, command) = prepare(cluster.revision, &part_of(&put("k00005a", "v")));
    cluster.groups[0].apply(&command);
    let while_open = cluster.view(&Arc::default());
    cluster.groups[0].apply(&finish(txn, committed(cluster.revision)));
    let count = |view: &Joined, from| {
        let request = RangeRequest { limit: 2, ..span(&name(from), "l") };
        counts.range_whole(view, &|_| true, &request, usize::MAX).unwrap().unwrap().result.count
    };
    assert_eq!([count(&cluster.view(&Arc::default()), 0), count(&while_open, 10)], [21, 10]);
}

/// Reads pages in turn for watches of ten keys each, which begin at different revisions. Returns the number of pages
/// and of rows read.
fn catch_up(cluster: &Cluster, watches: usize) -> (usize, usize) {
    let (cache, cost, mut pages) = (EventCache::default(), Arc::default(), 0);
    let query = |watch: usize| {
        let span = Span::Range(name(20 * watch).into(), name(20 * watch + 10).into());
        EventQuery { span, from: Revision(2 + watch as i64), prev_kv: true }
    };
    let mut behind: VecDeque<(usize, EventQuery, Vec<Change>)> =
        (0..watches).map(|watch| (watch, query(watch), Vec::new())).collect();
    while let Some((watch, rest, mut changes)) = behind.pop_front() {
        let budget = EventBudget { events_max: 100, bytes_max: 1000 };
        let page = cache.events(&[], &cluster.view(&cost), &rest, budget, usize::MAX).unwrap();
        changes.extend(page.changes);
        pages += 1;
        if page.next <= page.current {
            behind.push_back((watch, EventQuery { from: page.next, ..rest }, changes));
            continue;
        }
        let all = EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
        assert_eq!(changes, mvcc::events(&cluster.view(&Arc::default()), &query(watch), all).unwrap().changes);
    }
    (pages, cost.rows.load(Ordering::Relaxed))
}

#[test]
fn a_hundred_watches_that_are_behind_read_the_events_once() {
    let cluster = Cluster::new(3, 5000);
    let [(one_pages, one_rows), (pages, rows)] = [1, 100].map(|watches| catch_up(&cluster, watches));
    assert!(rows < 2 * one_rows, "{one_rows} and {rows} rows");
    assert!(pages < 10 * one_pages, "{one_pages} and {pages} pages");
}

#[test]
fn cached_events_never_change_what_a_page_covers() {
    let (mut cluster, cache, mut random) = (Cluster::new(1, 20), EventCache::default(), Prng::new(1));
    for _ in 0..2000 {
        let key = random.below(20) as usize;
        match random.below(20) {
            0 => cluster.write(key, delete(&name(key), &name(key + 4))),
            1..4 => cluster.write(key, put(&name(key), "w")),
            _ => {}
        }
        // A reader may see fewer revisions than the cache has.
        let [from, until] = [(); 2].map(|()| Revision(1 + random.below(cluster.revision as u64) as i64));
        let view = || Joined::new(vec![cluster.groups[0].engine.view()], until).unwrap();
        let query = EventQuery { span: Span::Range(name(key).into(), name(key + 5).into()), from, prev_kv: true };
        let budget = EventBudget { events_max: random.below(5) as usize, bytes_max: random.below(60) as usize };
        let page = cache.events(&[], &view(), &query, budget, usize::MAX).unwrap();
        let all = EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
        let mut expected = mvcc::events(&view(), &query, all).unwrap();
        assert!(page.next <= expected.next && (page.next > from || from > until), "{page:?} for {query:?}");
        expected.changes.retain(|change| change.revision < page.next);
        assert!(page.changes.len() <= budget.events_max.max(1), "{page:?}");
        assert_eq!((page.changes, page.current), (expected.changes, expected.current), "{query:?}");
    }
}
