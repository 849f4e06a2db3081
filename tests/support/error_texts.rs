//! Provokes each error that clients recognize by its text, in this release or an earlier one.
//!
//! Releases up to 0.3 send no error code, and their tools match the texts of every later server.

use api::ErrorCode;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};
use api::sinew::v1::ImportFinishRequest;
use base::ClusterVersion;
use tonic::Status;

use crate::support::client::{prefix_request, put, put_op};
use crate::support::cluster::Cluster;
use crate::support::import::Source;
use crate::support::leases::lose_fence;
use crate::support::migrate::start_standby;
use crate::support::releases::{prepare_with_release, start_with_release};
use crate::support::scenario::{TIMEOUT, run};

/// Checks every row of [`ErrorCode::RELEASED_TEXTS`] that the release has.
pub(crate) fn check_error_texts(release: ClusterVersion) {
    run(async {
        let cluster = start_with_release(release, 1, &[]).await;
        let mut provoked = Vec::new();
        if release >= ClusterVersion::IMPORT {
            provoked.extend(import_errors(release, &cluster).await);
        }
        provoked.push((ErrorCode::FenceLost, lose_fence(&cluster.client(0), "key").await));
        provoked.extend(size_errors(&cluster).await);

        for (code, status) in &provoked {
            assert_eq!(ErrorCode::of(status), Some(*code), "{status:?}");
            let without_code = Status::new(status.code(), status.message());
            assert_eq!(ErrorCode::of(&without_code), Some(*code), "{status:?}");
        }
        if release >= ClusterVersion::IMPORT {
            for (text, code) in ErrorCode::RELEASED_TEXTS {
                assert!(provoked.iter().any(|(found, _)| *found == code), "nothing provokes {text:?}");
            }
        }
    });
}

/// Stores more than a request may delete, and more than half of what a response may contain.
async fn size_errors(cluster: &Cluster) -> [(ErrorCode, Status); 2] {
    let client = cluster.client(0).with_timeout(TIMEOUT);
    for number in 0..135 {
        put(&client, &format!("large/{number}"), vec![7; 1_000_000]).await;
    }
    let RangeRequest { key, range_end, .. } = prefix_request("large/");
    let deleted = client.kv().delete_range(DeleteRangeRequest { key, range_end, prev_kv: true }).await;
    let read = RequestOp { request: Some(Request::RequestRange(prefix_request("large/"))) };
    let success = vec![put_op("written", ""), read.clone(), read];
    let executed = client.txn(TxnRequest { success, ..Default::default() }).await;
    [
        (ErrorCode::DeleteTooLarge, deleted.map(drop).expect_err("135 MB")),
        (ErrorCode::ResponseDropped, executed.map(drop).expect_err("270 MB")),
    ]
}

/// An import stays frozen while its finish waits for a partition whose only replica is down.
async fn import_errors(release: ClusterVersion, empty: &Cluster) -> [(ErrorCode, Status); 2] {
    let layout = ["--partitions", "2", "--replication-factor", "1"];
    let mut standby = start_standby(empty, prepare_with_release(release, 3, &layout)).await;
    let holders = standby.holders().await.leaders;
    let leader = standby.leader().await;
    let client = standby.client(leader).with_timeout(TIMEOUT);
    let mut source = Source::new(9);
    let cursor = client.import_changes(&source.random(1)).await;
    let moved = client.import().finish(ImportFinishRequest { cursor: cursor + 1 }).await.expect_err("another revision");

    standby.kill(holders.into_iter().find(|holder| *holder != leader).expect("the partitions are on two nodes"));
    client.import().finish(ImportFinishRequest { cursor }).await.expect_err("a partition is unavailable");
    let frozen = client.import().changes(source.random(1)).await.expect_err("the finish has begun");
    [(ErrorCode::ImportCursorMoved, moved), (ErrorCode::ImportFrozen, frozen)]
}
