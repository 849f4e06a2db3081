//! Reads through members that lack some partitions return what a cluster with one partition returns.

use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::response_op::Response as OpResponse;
use bytes::Bytes;
use tonic::{Code, Status};

use crate::support::auth::{Admin, DENIED, sign_in, with};
use crate::support::client::{Client, get_request, prefix_request, swap_request, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};

const KEYS: usize = 48;
/// All values together need several pages from each holder, and count as a large response.
const VALUE_BYTES: usize = 24_000;

/// A range response without its revisions, which differ between clusters: key, version, and first byte and size of the
/// value of each pair; the count; `more`.
type Summary = (Vec<(Bytes, i64, Option<u8>, usize)>, i64, bool);

fn summary(response: &pb::RangeResponse) -> Summary {
    let pairs = response.kvs.iter().map(|kv| (kv.key.clone(), kv.version, kv.value.first().copied(), kv.value.len()));
    (pairs.collect(), response.count, response.more)
}

fn key(number: usize) -> String {
    format!("k{:02}/{number}", number * 7 % 24)
}

/// Retries a request while leaders are moving.
async fn available<T>(request: impl AsyncFn() -> Result<T, Status>) -> Result<T, Status> {
    eventually("the cluster is available", || async {
        match request().await {
            Err(status) if status.code() == Code::Unavailable => Err(status.to_string()),
            result => Ok(result),
        }
    })
    .await
}

/// Writes each key, and every fifth one again. Returns the revisions. The guard makes each write safe to retry.
async fn fill(client: &Client) -> Vec<i64> {
    let mut revisions = Vec::new();
    for (turn, number) in (0..KEYS).chain((0..KEYS).step_by(5)).enumerate() {
        let (key, value) = (key(number), vec![(turn * 37 % 251) as u8; VALUE_BYTES]);
        let written = eventually("a write", || async {
            let write = async {
                let current = client.get(&key).await?.kvs.pop().unwrap_or_default();
                if current.value != value {
                    client.txn(swap_request(&key, current.mod_revision, value.clone())).await?;
                }
                client.get(&key).await
            };
            let stored = write.await.map_err(|status| status.to_string())?.kvs.pop().filter(|kv| kv.value == value);
            stored.map(|kv| kv.mod_revision).ok_or_else(|| "the guard failed".to_owned())
        });
        revisions.push(written.await);
    }
    revisions
}

/// The first [`STREAMED`] requests can be streamed.
fn ranges(revisions: &[i64]) -> Vec<pb::RangeRequest> {
    let all = || prefix_request("k");
    let sorted = |target: SortTarget, order: SortOrder, limit| pb::RangeRequest {
        sort_target: target as i32,
        sort_order: order as i32,
        limit,
        ..all()
    };
    vec![
        all(),
        pb::RangeRequest { limit: 5, ..all() },
        pb::RangeRequest { count_only: true, ..all() },
        pb::RangeRequest { keys_only: true, revision: revisions[30], ..all() },
        prefix_request("k07/"),
        get_request(&key(5)),
        get_request("k07/missing"),
        sorted(SortTarget::Key, SortOrder::Descend, 3),
        sorted(SortTarget::Mod, SortOrder::Descend, 4),
        sorted(SortTarget::Version, SortOrder::None, 6),
        pb::RangeRequest { keys_only: true, ..sorted(SortTarget::Value, SortOrder::Ascend, 0) },
        pb::RangeRequest { min_mod_revision: revisions[40], max_create_revision: revisions[20], ..all() },
    ]
}

const STREAMED: usize = 7;

/// The outer compare holds, and the nested one fails for the keys that were written twice.
fn txn(revisions: &[i64]) -> pb::TxnRequest {
    let op = |request| pb::RequestOp { request: Some(request) };
    let reads = || ranges(revisions).into_iter().skip(1).map(|range| op(Op::RequestRange(range))).collect();
    let version_below = |version| pb::Compare {
        key: "k".into(),
        range_end: "l".into(),
        result: pb::compare::CompareResult::Less as i32,
        target: pb::compare::CompareTarget::Version as i32,
        target_union: Some(pb::compare::TargetUnion::Version(version)),
    };
    let nested = pb::TxnRequest { compare: vec![version_below(2)], success: Vec::new(), failure: reads() };
    pb::TxnRequest { compare: vec![version_below(3)], success: vec![op(Op::RequestTxn(nested))], failure: Vec::new() }
}

fn add_summaries(response: pb::TxnResponse, summaries: &mut Vec<Summary>) {
    for op in response.responses {
        match op.response.expect("a response") {
            OpResponse::ResponseRange(range) => summaries.push(summary(&range)),
            OpResponse::ResponseTxn(nested) => add_summaries(nested, summaries),
            other => panic!("a read-only transaction returns {other:?}"),
        }
    }
}

async fn streamed(client: &Client, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
    let mut chunks = client.kv().range_stream(request).await?.into_inner();
    let mut whole = pb::RangeResponse::default();
    while let Some(chunk) = chunks.message().await? {
        let chunk = chunk.range_response.expect("a chunk");
        whole.kvs.extend(chunk.kvs);
        (whole.count, whole.more) = (chunk.count, chunk.more);
    }
    Ok(whole)
}

/// The results of all ranges, streams, levels and the transaction.
async fn read_all(client: &Client, revisions: &[i64]) -> Vec<Summary> {
    let mut summaries = Vec::new();
    for (number, range) in ranges(revisions).into_iter().enumerate() {
        summaries.push(summary(&available(async || client.range(range.clone()).await).await.expect("a range")));
        if number < STREAMED {
            let stream = available(async || streamed(client, range.clone()).await).await;
            summaries.push(summary(&stream.expect("a stream")));
        }
    }
    // No level may return less than the member has just returned.
    let session = format!("session={}", revisions[revisions.len() - 1]);
    for level in [session.as_str(), "bounded=1h", "bounded=1h", "eventual"] {
        for range in [pb::RangeRequest { keys_only: true, ..prefix_request("k") }, get_request(&key(45))] {
            let read = async || client.kv().range(with_metadata("sinew-consistency", level, range.clone())).await;
            summaries.push(summary(available(read).await.expect(level).get_ref()));
        }
    }
    add_summaries(available(async || client.txn(txn(revisions)).await).await.expect("a transaction"), &mut summaries);
    summaries
}

async fn counter(cluster: &Cluster, at: usize, name: &str) -> f64 {
    metrics(cluster, at).await.values(name, "service=\"read\"").iter().sum()
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn all_kinds_of_read_equal_those_of_one_partition_even_after_a_holder_is_killed() {
        run(async {
            let (single, mut cluster) = tokio::join!(
                Cluster::start_with(1, &["--partitions=1"]),
                Cluster::start_with(5, &["--partitions=16", "--replication-factor=3", "--bcrypt-cost=4"]),
            );
            let (reference, clients) = (single.client(0), cluster.clients());
            let (reference_revisions, revisions) = tokio::join!(fill(&reference), fill(&clients[0]));
            let expected = read_all(&reference, &reference_revisions).await;
            assert_eq!(
                (expected[0].0.len(), expected.len()),
                (KEYS, 38),
                "the transaction takes the branch with reads"
            );

            let mut calls = 0.0;
            for (at, client) in clients.iter().enumerate().take(3) {
                let before = counter(&cluster, at, "sinew_remote_calls_total").await;
                assert_eq!(read_all(client, &revisions).await, expected, "member {at}");
                calls += counter(&cluster, at, "sinew_remote_calls_total").await - before;
            }
            assert!(calls >= 40.0, "only {calls} calls were remote");

            let mut served = Vec::new();
            for at in 0..5 {
                served.push(counter(&cluster, at, "sinew_remote_calls_served_total").await as u64);
            }
            let holder = (0..5).max_by_key(|at| served[*at]).expect("five members");
            cluster.kill(holder);
            let survivors = [&clients[(holder + 1) % 5], &clients[(holder + 2) % 5]];
            for client in survivors {
                assert_eq!(read_all(client, &revisions).await, expected, "without member {holder}");
            }

            let mut admin = Admin::new(survivors[0].channel());
            admin.add_user("alice", Some((Type::Read, "k0", "k1"))).await;
            admin.enable().await;
            let alice = sign_in(survivors[0].channel(), "alice").await.expect("a token");
            for client in survivors {
                let allowed = available(async || client.kv().range(with(&alice, prefix_request("k0"))).await).await;
                assert_eq!(allowed.expect("alice may read these keys").get_ref().count, 20);
                let range = available(async || client.kv().range(with(&alice, prefix_request("k"))).await).await;
                let stream =
                    available(async || client.kv().range_stream(with(&alice, prefix_request("k"))).await).await;
                let txn = available(async || client.kv().txn(with(&alice, txn(&revisions))).await).await;
                for denied in [range.map(drop), stream.map(drop), txn.map(drop)] {
                    assert_eq!(denied.expect_err("alice may not read all keys").message(), DENIED);
                }
            }
        });
    }
}
