//! The cost of ranges over many partitions, in scans of the engine and in rows read.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base::{Fault, Revision};
use bytes::Bytes;
use mvcc::{Command, Engine as _, Joined, MemEngine, Scan, View};

use crate::group::Group;
use crate::store::{at, delete, put, span};

#[derive(Default)]
struct Cost {
    scans: AtomicUsize,
    rows: AtomicUsize,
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
        Box::new(self.0.scan(from, to).inspect(|_| {
            self.1.rows.fetch_add(1, Ordering::Relaxed);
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
        let groups = (1..=partitions).map(|number| Group::open(&engine, number)).collect();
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
