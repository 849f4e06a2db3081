//! The service `Commits`: what a commit record costs, what it survives, and when an outcome is unknown.

use std::sync::atomic::{AtomicU64, Ordering};

use api::authpb::permission::Type;
use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::request_op::Request as Operation;
use api::etcdserverpb::{AlarmRequest, AlarmType, DeleteRangeRequest, RequestOp, TxnRequest};
use api::sinew::v1::commits_client::CommitsClient;
use api::sinew::v1::{
    CommitRecord, CommitRequest, CommitResponse, CommitStatus, SettleRequest, Settlement, TicketRequest,
};
use tonic::{Code, IntoRequest, Status};

use crate::support::auth::{Admin, sign_in, with};
use crate::support::client::{Client, create_request, prefix_request, put, put_op, revision, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::commands::exits;
use crate::support::edge::{Edge, read};
use crate::support::history_id::replace_data;
use crate::support::leases::fenced;
use crate::support::metrics::{committed, metrics};
use crate::support::migrate::{migrate, standby_of};
use crate::support::partitions::{ABSENT_REPLICAS, SIXTEEN, keys, partition, partition_of};
use crate::support::scenario::{eventually, run, say};
use crate::support::watch::{Stream, prefix, revisions};

const ONE_PARTITION: [&str; 2] = ["--partitions", "1"];
const NOT_COMMITTED: (Settlement, i64) = (Settlement::NotCommitted, 0);
const UNKNOWN: (Settlement, i64) = (Settlement::Unknown, 0);

/// Adds a record with a new ID and a new ticket to a transaction.
async fn recorded(client: &Client, key: &str, txn: TxnRequest) -> CommitRequest {
    static NEXT_ID: AtomicU64 = AtomicU64::new(0);
    let ticket = eventually("a ticket", || async {
        let response = CommitsClient::new(client.channel()).ticket(TicketRequest {}).await;
        Ok(response.map_err(|status| status.to_string())?.into_inner().ticket)
    })
    .await;
    let id = format!("{:016}", NEXT_ID.fetch_add(1, Ordering::Relaxed)).into();
    CommitRequest { record: Some(CommitRecord { key: key.to_owned().into(), id, sequence: 1, ticket }), txn: Some(txn) }
}

async fn putting(client: &Client, key: &str) -> CommitRequest {
    recorded(client, key, TxnRequest { success: vec![put_op(key, "v")], ..Default::default() }).await
}

async fn deleting(client: &Client, key: &str, end: &str) -> CommitRequest {
    let delete = DeleteRangeRequest { key: key.to_owned().into(), range_end: end.to_owned().into(), prev_kv: false };
    let success = vec![RequestOp { request: Some(Operation::RequestDeleteRange(delete)) }];
    recorded(client, key, TxnRequest { success, ..Default::default() }).await
}

async fn send(client: &Client, request: impl IntoRequest<CommitRequest>) -> Result<CommitResponse, Status> {
    CommitsClient::new(client.channel()).commit(request).await.map(tonic::Response::into_inner)
}

async fn status_of(client: &Client, request: &CommitRequest) -> CommitStatus {
    send(client, request.clone()).await.expect("a response").status()
}

/// Commits a transaction, and returns what a settlement must report.
async fn commit(client: &Client, request: impl IntoRequest<CommitRequest>) -> (Settlement, i64) {
    let response = send(client, request).await.expect("a commit");
    assert!(response.txn.as_ref().is_some_and(|txn| txn.succeeded), "{response:?}");
    (Settlement::Committed, revision(response.header.as_ref()))
}

async fn settle(client: &Client, request: &CommitRequest) -> (Settlement, i64) {
    eventually("a settlement", || async {
        let request = SettleRequest { record: request.record.clone() };
        let response = CommitsClient::new(client.channel()).settle(request).await;
        let response = response.map_err(|status| status.to_string())?.into_inner();
        Ok((response.settlement(), response.revision))
    })
    .await
}

#[test]
fn outcomes_survive_splits_a_merge_and_a_restart_and_are_unknown_after_a_restore() {
    run(async {
        let mut cluster = Cluster::start_with(1, &ONE_PARTITION).await;
        let client = cluster.client(0);
        let file = cluster.nodes[0].data_dir.with_extension("snap").display().to_string();
        cluster.succeeds(0, &["snapshot", "save", &file]).await;
        let mut known = Vec::new();
        for change in [&["split", "--at=m"][..], &["split", "--at=f"], &["merge", "2", "4"]] {
            for key in ["a", "g", "z"] {
                let early = putting(&client, key).await;
                known.push((commit(&client, early.clone()).await, early));
                let late = putting(&client, key).await;
                assert_eq!(settle(&client, &late).await, NOT_COMMITTED);
                known.push((NOT_COMMITTED, late));
                known.push((NOT_COMMITTED, putting(&client, key).await));
            }
            partition(&cluster, 0, change).await;
        }
        cluster.kill(0);
        cluster.restart(0);
        let client = cluster.client(0);
        for (outcome, request) in &known {
            assert_eq!(settle(&client, request).await, *outcome, "{request:?}");
            assert_eq!(status_of(&client, request).await, CommitStatus::Unknown, "{request:?}");
        }

        replace_data(&mut cluster, Some(&file)).await;
        let client = cluster.client(0);
        commit(&client, putting(&client, "a").await).await;
        assert_eq!(settle(&client, &known[0].1).await, UNKNOWN);
        assert_eq!(status_of(&client, &known[1].1).await, CommitStatus::StaleTicket);
    });
}

#[test]
fn a_replica_from_a_snapshot_has_the_records() {
    run(async {
        let mut cluster = Cluster::start_with(1, &ONE_PARTITION).await;
        partition(&cluster, 0, &["split", "--at=m"]).await;
        let client = cluster.client(0);
        let early = putting(&client, "k").await;
        let late = putting(&client, "k").await;
        let outcome = commit(&client, early.clone()).await;
        assert_eq!(settle(&client, &late).await, NOT_COMMITTED);

        let new = cluster.join(&ONE_PARTITION).await;
        eventually("both replicas serve", || async {
            let output = cluster.output(new);
            if output.matches("the new replica serves clients").count() >= 2 { Ok(()) } else { Err(output) }
        })
        .await;
        let client = cluster.client(new);
        // A replica without the records would apply these copies. Leaders may still be moving.
        for request in [&early, &late] {
            let copy = || async { send(&client, request.clone()).await.map_err(|status| status.to_string()) };
            assert_eq!(eventually("a response", copy).await.status(), CommitStatus::Unknown);
        }
        assert_eq!(settle(&client, &early).await, outcome);
        let found = eventually("a read", || async { client.get("k").await.map_err(|status| status.to_string()) }).await;
        assert_eq!(found.kvs[0].version, 1);
    });
}

#[test]
fn a_promoted_standby_neither_repeats_nor_denies_a_commit_of_its_source() {
    run(async {
        let source = Cluster::start(1).await;
        let client = source.client(0);
        let saved = putting(&client, "k").await;
        commit(&client, saved.clone()).await;
        let target = standby_of(&source, 1, &[]).await;
        let followed = putting(&client, "k").await;
        commit(&client, followed.clone()).await;
        let late = putting(&client, "k").await;
        exits(0, &format!("{} --finish --fence-source", migrate(&source, &target))).await;
        assert_eq!(send(&client, late.clone()).await.expect_err("a fence").code(), Code::FailedPrecondition);

        let client = target.client(0);
        for request in [saved, followed, late] {
            assert_eq!(status_of(&client, &request).await, CommitStatus::StaleTicket);
            assert_eq!(settle(&client, &request).await, UNKNOWN);
        }
        assert_eq!(client.get("k").await.expect("a get").kvs[0].version, 2);
        let request = putting(&client, "k").await;
        assert_eq!(commit(&client, request.clone()).await, settle(&client, &request).await);
    });
}

#[test]
fn an_edge_shows_a_commit_once_it_has_reported_it() {
    run(async {
        let cluster = Cluster::start(1).await;
        let member = cluster.client(0);
        let late = putting(&member, "late").await;
        let edge = Edge::start(&cluster.endpoints()[0], &[]).await;
        let client = edge.client();
        assert_eq!(settle(&client, &late).await, NOT_COMMITTED);
        for (key, receiver) in [("forwarded", &client), ("direct", &member)] {
            let request = putting(&client, key).await;
            assert_eq!(commit(receiver, request.clone()).await, settle(&client, &request).await);
            assert_eq!(read(&client, "eventual", key).await.expect("a read").value, "v");
            assert_eq!(status_of(&client, &request).await, CommitStatus::Unknown);
        }
        assert_eq!(status_of(&client, &late).await, CommitStatus::Unknown);
    });
}

#[test]
fn records_are_invisible_and_the_oldest_expire() {
    run(async {
        let cluster = Cluster::start_with(1, &ONE_PARTITION).await;
        let client = cluster.client(0);
        let mut watch = Stream::open(&client).await;
        watch.created(prefix("k")).await;
        let early = putting(&client, "k").await;
        let late = putting(&client, "k").await;
        let (_, first) = commit(&client, early.clone()).await;
        let hash = client.hash(0).await.expect("a hash").hash;
        assert_eq!(settle(&client, &late).await, NOT_COMMITTED);
        assert_eq!(client.hash(0).await.expect("a hash").hash, hash);
        for _ in 0..70 {
            commit(&client, deleting(&client, &"k".repeat(32_000), "").await).await;
        }
        assert_eq!(settle(&client, &early).await, UNKNOWN);
        assert_eq!(status_of(&client, &late).await, CommitStatus::StaleTicket);
        let (_, last) = commit(&client, putting(&client, "k").await).await;
        assert_eq!(revisions(&watch.events(2).await), [first, last]);
        assert_eq!(client.range(prefix_request("k")).await.expect("a list").count, 1);
    });
}

#[test]
fn deletes_commit_and_are_settled_under_a_full_quota_and_without_disk_space() {
    run(async {
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        for key in keys("shop/") {
            commit(&client, putting(&client, &key).await).await;
        }
        cluster.succeeds(0, &["limit", "set", "shop", "--prefix", "shop/", "--keys", "5"]).await;
        let refused = eventually("the quota is enforced", || async {
            commit(&client, deleting(&client, "shop/new", "").await).await;
            send(&client, putting(&client, "shop/new").await).await.err().ok_or_else(|| "committed".to_owned())
        })
        .await;
        assert_eq!(refused.metadata().get("sinew-limit").expect("the name of the limit"), "shop");
        commit(&client, putting(&client, "shop/0/key").await).await;

        // No member clears an alarm that is not its own.
        let alarm =
            AlarmRequest { action: AlarmAction::Activate.into(), member_id: 0, alarm: AlarmType::Nospace.into() };
        client.maintenance().alarm(alarm).await.expect("an alarm");
        let large = recorded(&client, "large", create_request("large", vec![0; 1 << 20])).await;
        assert_eq!(send(&client, large.clone()).await.expect_err("no space").code(), Code::ResourceExhausted);
        assert_eq!(settle(&client, &large).await, NOT_COMMITTED);
        for (key, end) in [("shop/0/key", ""), ("shop/missing", ""), ("shop/", "shop0")] {
            let request = deleting(&client, key, end).await;
            assert_eq!(commit(&client, request.clone()).await, settle(&client, &request).await);
        }
    });
}

#[test]
fn a_record_needs_exactly_the_write_permission_for_its_key() {
    run(async {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4"]).await;
        let client = cluster.client(0);
        let own = putting(&client, "k").await;
        let foreign = CommitRequest { txn: own.txn.clone(), ..putting(&client, "other").await };
        let mut admin = Admin::new(client.channel());
        admin.add_user("writer", Some((Type::Write, "k", ""))).await;
        admin.enable().await;
        let token = sign_in(client.channel(), "writer").await.expect("a token");
        let mut commits = CommitsClient::new(client.channel());

        let (_, committed_at) = commit(&client, with(&token, own.clone())).await;
        let settled = commits.settle(with(&token, SettleRequest { record: own.record })).await;
        assert_eq!(settled.expect("a settlement").into_inner().revision, committed_at);
        let refused = send(&client, with(&token, foreign.clone())).await;
        assert_eq!(refused.expect_err("another key").code(), Code::PermissionDenied);
        let refused = commits.settle(with(&token, SettleRequest { record: foreign.record })).await;
        assert_eq!(refused.expect_err("another key").code(), Code::PermissionDenied);
    });
}

#[test]
fn cross_partition_and_fenced_transactions_are_settled() {
    run(async {
        let cluster = Cluster::start_with(1, &SIXTEEN).await;
        let client = cluster.client(0);
        for protocol in ["parallel", "two-phase", "three-phase"] {
            let mut txn = create_request(protocol, "v");
            txn.success.extend(keys("t/").iter().map(|key| put_op(key, "v")));
            let by = |request: &CommitRequest| with_metadata("sinew-commit", protocol, request.clone());
            let late = recorded(&client, "t/0/key", txn.clone()).await;
            assert_eq!(settle(&client, &late).await, NOT_COMMITTED);
            assert_eq!(send(&client, by(&late)).await.expect("a response").status(), CommitStatus::Unknown);
            let early = recorded(&client, "t/0/key", txn.clone()).await;
            assert_eq!(commit(&client, by(&early)).await, settle(&client, &early).await);
            assert_eq!(send(&client, by(&early)).await.expect("a response").status(), CommitStatus::Unknown);
            let conflicting = recorded(&client, "t/0/key", txn).await;
            let response = send(&client, by(&conflicting)).await.expect("a response");
            assert!(!response.txn.expect("a result").succeeded);
            assert_eq!(settle(&client, &conflicting).await, NOT_COMMITTED);
        }
        let all = deleting(&client, "t/", "t0").await;
        assert_eq!(commit(&client, all.clone()).await, settle(&client, &all).await);

        let token = put(&client, "lock", "").await;
        let held = putting(&client, "k").await;
        assert_eq!(commit(&client, fenced(held.clone(), "lock", token)).await, settle(&client, &held).await);
        let lost = putting(&client, "k").await;
        let refused = send(&client, fenced(lost.clone(), "lock", token + 1)).await;
        assert_eq!(refused.expect_err("a lost fence").code(), Code::FailedPrecondition);
        assert_eq!(settle(&client, &lost).await, NOT_COMMITTED);
    });
}

mod slow {
    use super::*;

    async fn log_syncs(cluster: &Cluster) -> f64 {
        let mut syncs = 0.0;
        for at in cluster.running() {
            syncs += metrics(cluster, at).await.sum("etcd_disk_wal_fsync_duration_seconds_count");
        }
        syncs
    }

    #[test]
    #[ignore = "slow"]
    fn a_commit_within_one_of_eight_ranges_syncs_each_log_once() {
        run(async {
            let cluster = Cluster::start_with(3, &ONE_PARTITION).await;
            let split = ["split", "--at=b", "--at=c", "--at=d", "--at=e", "--at=f", "--at=g", "--at=h"];
            partition(&cluster, 0, &split).await;
            let client = cluster.client(0);
            let transfer = TxnRequest { success: vec![put_op("c/1", "v"), put_op("c/2", "v")], ..Default::default() };
            // Background work also writes the log, especially after the split.
            let syncs = eventually("three syncs for each commit", || async {
                let before = log_syncs(&cluster).await;
                for _ in 0..50 {
                    let sent = send(&client, recorded(&client, "c/1", transfer.clone()).await).await;
                    assert_eq!(sent.map_err(|status| status.to_string())?.status(), CommitStatus::Executed);
                }
                let syncs = (log_syncs(&cluster).await - before) / 50.0;
                if (2.0..3.3).contains(&syncs) { Ok(syncs) } else { Err(syncs.to_string()) }
            })
            .await;
            say(&format!("log syncs for each commit: {syncs}"));
            assert_eq!(committed(&cluster), 0);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_commit_and_its_settlement_need_no_other_partition() {
        run(async {
            let mut cluster = Cluster::start_with(3, &ABSENT_REPLICAS).await;
            let holders = cluster.holders().await;
            let client = cluster.client(holders.empty[0]);
            let other = usize::from(partition_of(&cluster, 0, "k").await == "1");
            cluster.kill(holders.leaders[other]);
            eventually("a put", || async { client.put("k", "v").await.map_err(|status| status.to_string()) }).await;
            let request = putting(&client, "k").await;
            assert_eq!(commit(&client, request.clone()).await, settle(&client, &request).await);
        });
    }
}
