//! A download has the rows that a member with all partitions would save, or it fails.

use std::assert_matches;

use base::limits::SNAPSHOT_CHUNK_BYTES;
use base::threshold::Thresholds;
use base::{GroupId, LeaseId, NodeId, Prng, Revision};
use bytes::Bytes;
use futures_util::FutureExt as _;
use mvcc::{Command, DeleteRange, Put, Reject};
use placement::{PartitionId, Table};

use super::message::{Page, Request};
use super::pins::{PIN_TIMEOUT, PINS_MAX, RENEWAL_INTERVAL};
use super::test_cluster::{Cluster, MEMBERS, Member};
use super::{Download, Pins, Rows, serve};
use crate::host::test_cluster;
use crate::remote::read::Error;
use crate::remote::{CallError, CallFailure};
use node::revision_oracle::WINDOW;

fn ready<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("the test cluster never waits")
}

/// Saves a snapshot. Calls `meanwhile` with the rows so far, each time before it requests more.
fn save(
    cluster: &Cluster,
    member: &Member<'_>,
    mut meanwhile: impl FnMut(&Rows),
) -> Result<Rows, Error<test_cluster::Error>> {
    let (mut download, mut saved) = (ready(Download::open(member, 1, &cluster.founded, WINDOW))?, Rows::new());
    loop {
        meanwhile(&saved);
        let Some((rows, rest)) = ready(download.next(member))? else { return Ok(saved) };
        saved.extend(rows);
        download = rest;
    }
}

/// 200 keys in all partitions, and the rows of their snapshot.
fn filled() -> (Cluster, Rows) {
    let cluster = Cluster::new(1);
    (0..200).for_each(|number| cluster.put(format!("{number:03}").into(), LeaseId(7 * (number % 2))));
    let expected = cluster.saved(cluster.complete_to());
    (cluster, expected)
}

fn overwrite_and_compact(cluster: &Cluster) {
    cluster.put(format!("{:03}", cluster.below(200)).into(), LeaseId(0));
    cluster.compact(cluster.complete_to());
}

fn has_pins(cluster: &Cluster) -> bool {
    !cluster.pins.borrow().values().all(Pins::is_empty)
}

#[test]
fn a_download_equals_the_snapshot_of_a_member_with_all_partitions() {
    let (mut in_transaction, mut with_ended_lease) = (0, 0);
    for seed in 0..300 {
        Thresholds::small(&mut Prng::new(seed)).without_refusals().apply(|| {
            let cluster = Cluster::new(seed);
            let write = |steps_max| (0..cluster.below(steps_max)).for_each(|_| cluster.write());
            write(80);
            cluster.compact(cluster.complete_to());
            write(40);
            // The holders have applied later writes by the time they open their views.
            let revision = cluster.complete_to();
            write(30);
            cluster.stale_revision.set(Some(revision));
            cluster.page_bytes.set([1, 100, 100_000][cluster.below(3) as usize]);
            cluster.page_memory_bytes.set([0, 400, usize::MAX][seed as usize % 3]);
            cluster.failure_percent.set([0, 30][cluster.below(2) as usize]);
            let expected = cluster.saved(revision);
            in_transaction += usize::from(cluster.is_ahead());
            with_ended_lease += usize::from(cluster.has_ended_lease(&expected));
            let saved = save(&cluster, &cluster.member(1 + cluster.below(MEMBERS)), |_| write(2));
            assert_eq!(saved, Ok(expected), "seed {seed}");
        });
    }
    assert!(in_transaction >= 10 && with_ended_lease >= 10, "{in_transaction}, {with_ended_lease}");
}

#[test]
fn a_key_that_has_moved_to_another_partition_since_the_revision_is_saved() {
    for (from, to) in [(1, 2), (2, 1)] {
        let (cluster, key) = (Cluster::new(1), Bytes::from("moved"));
        let put = Command::Put(Put { key: key.clone(), ..Put::default() });
        cluster.stamp(GroupId(from), &put);
        let (revision, expected) = (cluster.complete_to(), cluster.saved(cluster.complete_to()));
        cluster.stamp(GroupId(from), &Command::DeleteRange(DeleteRange { key, ..DeleteRange::default() }));
        cluster.stamp(GroupId(to), &put);
        cluster.stale_revision.set(Some(revision));
        assert_eq!(cluster.saved(revision), expected);
        assert_eq!(save(&cluster, &cluster.member(1), |_| {}), Ok(expected));
    }
}

#[test]
fn compactions_do_not_overtake_a_slow_download() {
    let (cluster, expected) = filled();
    // Each step advances one cursor, so the other pins would expire without their renewal.
    let saved = save(&cluster, &cluster.member(1), |_| {
        cluster.wait(PIN_TIMEOUT.saturating_sub(RENEWAL_INTERVAL));
        overwrite_and_compact(&cluster);
    });
    assert_eq!(saved, Ok(expected));
    assert!(!has_pins(&cluster));
}

#[test]
fn a_download_outlasts_a_split_with_or_without_its_pins() {
    for (rows_before, loses_pins) in [(0, true), (50, false), (50, true), (250, true)] {
        let (mut cluster, expected) = filled();
        cluster.table = Table::fixed((2..=MEMBERS).map(NodeId), (1..=10).map(GroupId), 2);
        let mut is_split = false;
        let saved = save(&cluster, &cluster.member(1), |saved| {
            if saved.len() >= rows_before && !std::mem::replace(&mut is_split, true) {
                cluster.split(PartitionId(3), [9, 10].map(PartitionId));
                cluster.pins.borrow_mut().retain(|_, _| !loses_pins);
            }
        });
        assert!(is_split);
        assert_eq!(saved, Ok(expected), "after {rows_before} rows");
    }
}

#[test]
fn a_compaction_before_the_first_page_restarts_the_download() {
    let (cluster, _) = filled();
    cluster.stale_revision.set(Some(cluster.complete_to()));
    overwrite_and_compact(&cluster);
    assert_eq!(save(&cluster, &cluster.member(1), |_| {}), Ok(cluster.saved(cluster.complete_to())));
}

#[test]
fn another_holder_continues_unless_the_revision_is_compacted() {
    for is_compacted in [false, true] {
        let (cluster, expected) = filled();
        let saved = save(&cluster, &cluster.member(1), |saved| {
            if saved.len() > 50 && cluster.down.borrow_mut().insert(NodeId(2)) && is_compacted {
                overwrite_and_compact(&cluster);
            }
        });
        assert_eq!(saved, if is_compacted { Err(Error::Rejected(Reject::Compacted)) } else { Ok(expected) });
    }
}

#[test]
fn a_download_fails_whenever_a_partition_with_unread_rows_loses_its_holders() {
    for rows_before in [None, Some(0), Some(100), Some(220)] {
        let (cluster, _) = filled();
        let stop_holders = || cluster.down.borrow_mut().extend(cluster.table.holders(GroupId(3)));
        if rows_before.is_none() {
            stop_holders();
        }
        let saved = save(&cluster, &cluster.member(1), |saved| {
            if Some(saved.len()) >= rows_before {
                stop_holders();
            }
        });
        assert_eq!(saved, Err(Error::Call(CallError::Failed(CallFailure::NotSent))), "after {rows_before:?} rows");
        cluster.wait(PIN_TIMEOUT);
        assert!(!has_pins(&cluster));
    }
}

#[test]
fn the_merge_holds_one_usual_page_per_holder_and_what_it_has_reserved() {
    for memory_bytes in [0, 2000] {
        let (cluster, _) = filled();
        cluster.page_memory_bytes.set(memory_bytes);
        // Pages have a header, and exceed their size by at most one row.
        let held_max = (MEMBERS as usize - 1) * (cluster.page_bytes.get() + 80);
        let received = || cluster.replies.borrow().iter().sum::<usize>();
        let saved = save(&cluster, &cluster.member(1), |saved| {
            cluster.wait(RENEWAL_INTERVAL / 20);
            let yielded: usize = saved.iter().map(|(key, value)| key.len() + value.len() + 4).sum();
            assert!(received() <= yielded + held_max + cluster.reserved_bytes(), "{} for {yielded}", received());
        });
        assert!(saved.is_ok() && received() > 10 * held_max);
    }
}

#[test]
fn a_large_snapshot_takes_few_calls_and_is_yielded_in_small_parts() {
    let cluster = Cluster::new(1);
    for number in 0..600 {
        let put = Put { key: format!("{number:03}").into(), value: vec![b'v'; 50_000].into(), ..Put::default() };
        cluster.stamp(GroupId(1 + number % 8), &Command::Put(put));
    }
    cluster.page_bytes.set(SNAPSHOT_CHUNK_BYTES);
    let expected = cluster.saved(cluster.complete_to());
    for (memory_bytes, calls) in [(0, 55..=60), (usize::MAX, 8..=14)] {
        cluster.page_memory_bytes.set(memory_bytes);
        let mut values_before = 0;
        let saved = save(&cluster, &cluster.member(1), |saved| {
            let values = saved.iter().filter(|(_, value)| value.len() >= 50_000).count();
            assert!(values - values_before <= SNAPSHOT_CHUNK_BYTES.div_ceil(50_000), "{values_before} to {values}");
            values_before = values;
        });
        assert!(saved.is_ok_and(|saved| saved == expected));
        let replies = cluster.replies.take();
        assert!(calls.contains(&replies.len()), "{replies:?}");
    }
}

#[test]
fn pages_that_do_not_match_their_request_fail_the_download() {
    fn with_rows(body: Bytes, change: fn(&mut Rows)) -> Bytes {
        let mut page = Page::decode(body).unwrap();
        change(&mut page.rows);
        page.encode()
    }
    let check = |tampering: fn(Bytes) -> Bytes| {
        let (cluster, _) = filled();
        cluster.tampering.set(tampering);
        assert_matches!(save(&cluster, &cluster.member(1), |_| {}), Err(Error::Mismatched(_)));
    };
    check(|body| with_rows(body, Vec::clear));
    check(|body| with_rows(body, |rows| rows.reverse()));
    check(|body| with_rows(body, |rows| rows.insert(0, ("c".into(), "in two partitions".into()))));
    check(|body| with_rows(body, |rows| rows.push(("uroot".into(), "a user".into()))));
}

#[test]
fn a_holder_rejects_future_revisions_and_evicts_its_oldest_pin() {
    let (cluster, _) = filled();
    let (holder, revision) = (cluster.member(2), cluster.complete_to());
    let request = |download, revision| {
        cluster.wait(RENEWAL_INTERVAL / 10);
        let body = Request { download, revision, after: Bytes::new(), page_bytes: 1 }.encode();
        ready(serve(&holder, &[GroupId(1)], body)).map(drop)
    };
    assert_eq!(request(0, Revision(revision.0 + 1)), Err(Error::Rejected(Reject::FutureRevision)));
    (0..=PINS_MAX as u64).for_each(|download| request(download, revision).unwrap());
    overwrite_and_compact(&cluster);
    assert_eq!(request(0, revision), Err(Error::Rejected(Reject::Compacted)));
    (1..=PINS_MAX as u64).for_each(|download| request(download, revision).unwrap());
}
