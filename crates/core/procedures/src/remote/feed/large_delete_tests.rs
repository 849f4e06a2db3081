//! A holder sends the values of a large delete only to a watch that has reserved exactly their memory.

use base::{Prng, Revision};
use futures_util::FutureExt as _;
use mvcc::{EventBudget, EventCache};
use watch_hub::PageRead;

use super::history_page::tests::first_read;
use super::message::deleted_sizes;
use super::test_cluster::{Cluster, HOLDERS, KEYS, PARTITIONS};
use super::{Page, page};
use crate::remote::Holders;

fn read_with_values(cluster: &Cluster, from: Revision, bytes_max: usize) -> PageRead {
    let mut read = first_read(cluster.oracle.get(), EventBudget { events_max: 10, bytes_max });
    read.query.from = from;
    read.query.prev_kv = true;
    read
}

fn fetch(cluster: &Cluster, read: &PageRead) -> Page {
    page(&cluster.host(), 0, read).now_or_never().expect("all holders respond").unwrap()
}

/// Writes values of these sizes, and returns the revision that deletes them.
fn delete_values(cluster: &Cluster, sizes: [usize; 4]) -> Revision {
    for (key, size) in KEYS.into_iter().zip(sizes) {
        cluster.write_value(&[key], &vec![0; size].into());
    }
    cluster.delete_all()
}

/// Reads a history with ten deletes while its partitions move. Returns how many of them needed a reservation.
fn check(seed: u64) -> usize {
    let cluster = Cluster::new();
    let mut prng = Prng::new(seed);
    let mut expected = Vec::new();
    for _ in 0..10 {
        let sizes = KEYS.map(|_| prng.below(5000) as usize);
        expected.push((delete_values(&cluster, sizes), sizes.to_vec()));
    }
    let mut read = read_with_values(&cluster, Revision(1), 1 + prng.below(2000) as usize);
    let mut deletes = Vec::new();
    let mut reservations = 0;
    while read.query.from <= read.until {
        let table = PARTITIONS.map(|partition| (partition, vec![HOLDERS[prng.below(2) as usize]]));
        cluster.host().locator.borrow_mut().update(Holders::Table(table.into_iter().collect()));
        let page = fetch(&cluster, &read).unwrap();
        if let Some(reserved) = read.reserved_bytes {
            assert_eq!(page.changes.iter().flat_map(deleted_sizes).sum::<usize>(), reserved, "seed {seed}");
            reservations += 1;
        }
        for change in &page.changes {
            let sizes: Vec<usize> = deleted_sizes(change).collect();
            if let [a, b, c, d] = sizes[..] {
                // One value of each holder may have any size.
                assert!(a.min(b) + c.min(d) <= read.deleted_bytes_max(), "seed {seed}: {sizes:?} for {read:?}");
                deletes.push((change.revision, sizes));
            }
        }
        assert!(page.next > read.query.from || page.withheld_bytes.is_some(), "seed {seed}: {page:?}");
        read.query.from = page.next;
        read.reserved_bytes = page.withheld_bytes;
    }
    assert_eq!(deletes, expected, "seed {seed}");
    reservations
}

#[test]
fn every_delete_arrives_whole_and_within_its_reservation() {
    let reservations: usize = (0..100).map(check).sum();
    assert!((100..900).contains(&reservations), "{reservations} of 1000 deletes were withheld");
}

#[test]
fn a_delete_above_the_response_limit_of_its_holder_is_reported_as_compacted() {
    let mut cluster = Cluster::new();
    for member in cluster.members.values_mut() {
        member.event_cache = EventCache::new(|| 2500);
    }
    let revision = delete_values(&cluster, [1000; 4]);
    let read = read_with_values(&cluster, revision, 1000);
    assert_eq!(fetch(&cluster, &read), Err(read.too_large()));
}
