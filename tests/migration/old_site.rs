//! The old cluster after a switch: what it refuses, and how clients and edges leave it.

use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::request_op::Request as Op;
use api::etcdserverpb::watch_client::WatchClient;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{
    DeleteRangeRequest, LeaseTimeToLiveRequest, RangeRequest, RequestOp, TxnRequest, WatchRequest,
};
use api::mvccpb::event::EventType;
use api::mvccpb::{Event, KeyValue};
use api::sinew::v1::import_client::ImportClient;
use api::sinew::v1::replication_client::ReplicationClient;
use api::sinew::v1::{FenceRequest, ImportChangesRequest};
use api::v3electionpb::election_client::ElectionClient;
use api::v3electionpb::{CampaignRequest, LeaderRequest};
use futures_util::future::join_all;
use sinew_client::{Error, Outcome, Task};
use tonic::{Code, Status};

use crate::support::archive::endpoints;
use crate::support::client::{Client, get_request, prefix_request, put, with_metadata};
use crate::support::cluster::Cluster;
use crate::support::commands::{check, exits};
use crate::support::edge::{Edge, read, read_at};
use crate::support::library::{connect, write};
use crate::support::migrate::{migrate, standby_of, start_follower, verify};
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, key};

const TAKEN_OVER: &str = "its standby has taken over";

/// A source in which `k` is `old`, and its standby.
async fn pair(flags: &[&str]) -> (Cluster, Cluster) {
    let old = Cluster::start_with(1, flags).await;
    put(&old.client(0), "k", "old").await;
    let new = standby_of(&old, 1, &[]).await;
    (old, new)
}

/// Switches, and changes `k` at the new site. Returns the revision of that change.
async fn switch(old: &Cluster, new: &Cluster) -> i64 {
    exits(0, &format!("{} --finish --fence-source", migrate(old, new))).await;
    put(&new.client(0), "k", "new").await
}

async fn change_fence(client: &Client, request: FenceRequest) {
    eventually("a change of the fence", || async {
        ReplicationClient::new(client.channel()).fence(request).await.map_err(|status| status.to_string())
    })
    .await;
}

#[track_caller]
fn assert_fenced<T>(result: Result<T, Status>) {
    let Err(status) = result else { panic!("the old site has served the request") };
    assert_eq!(
        (status.code(), ErrorCode::of(&status)),
        (Code::FailedPrecondition, Some(ErrorCode::Fenced)),
        "{status}"
    );
}

async fn open_watch(client: &Client) -> Stream {
    let mut stream = Stream::open(client).await;
    stream.created(key("k")).await;
    stream
}

async fn check_new_watch_is_refused(client: &Client) {
    // The stream may end before it has begun, or before a request could be sent on it.
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(key("k"))) };
    match WatchClient::new(client.channel()).watch(futures_util::stream::iter([create])).await {
        Ok(response) => assert_fenced(response.into_inner().message().await),
        refused @ Err(_) => assert_fenced(refused),
    }
}

async fn check_reads(flags: &[&str]) {
    let (mut old, new) = pair(flags).await;
    let client = old.client(0);
    let lease = client.grant(600).await.expect("a lease");
    let mut watch = open_watch(&client).await;
    let revision = switch(&old, &new).await;

    assert_fenced(client.get("k").await);
    assert_fenced(client.range(prefix_request("k")).await);
    assert_fenced(client.kv().range_stream(prefix_request("k")).await);
    let success = vec![RequestOp { request: Some(Op::RequestRange(get_request("k"))) }];
    assert_fenced(client.txn(TxnRequest { success, ..Default::default() }).await);
    for level in ["strong", "bounded=1h", "session=1", &format!("session={revision}")] {
        assert_fenced(read(&client, level, "k").await);
    }
    assert_fenced(client.leases().lease_time_to_live(LeaseTimeToLiveRequest { id: lease, keys: false }).await);
    assert_fenced(watch.try_next().await);
    check_new_watch_is_refused(&client).await;

    let found = client.range(RangeRequest { serializable: true, ..get_request("k") }).await.expect("old data");
    assert_eq!(found.kvs[0].value, "old");
    read(&client, "eventual", "k").await.expect("old data");
    read_at(&client, "snapshot", "k", found.kvs[0].mod_revision).await.expect("old data");

    old.kill(0);
    old.restart(0);
    old.wait_ready().await;
    assert_fenced(old.client(0).get("k").await);
    check(1, &format!("get k {}", endpoints(&old)), TAKEN_OVER).await;
    check(0, &format!("get k --consistency s {}", endpoints(&old)), "old").await;
    check(1, &format!("status {}", endpoints(&old)), "FOR READS ONLY").await;
    check(4, &verify(&old, &new), "The stores DIFFER").await;
    exits(0, &format!("{} --finish", migrate(&old, &new))).await;

    exits(0, &format!("{} --unfence-source --force", migrate(&old, &new))).await;
    assert_eq!(old.client(0).get("k").await.expect("a get").kvs[0].value, "old");
    open_watch(&old.client(0)).await;
}

#[test]
fn one_partition_serves_only_serializable_reads() {
    run(check_reads(&["--partitions=1"]));
}

#[test]
fn several_partitions_serve_only_serializable_reads() {
    run(check_reads(&["--partitions=4"]));
}

#[test]
fn a_fence_without_a_commit_refuses_no_read_and_sends_no_client_to_the_standby() {
    run(async {
        let (old, new) = pair(&["--partitions=4"]).await;
        let client = old.client(0);
        let db = connect(&[old.endpoints(), new.endpoints()].concat()).await;
        db.put("k", "not copied").await.expect("a put");
        let mut watch = open_watch(&client).await;
        change_fence(&client, FenceRequest { standby: 7, ..FenceRequest::default() }).await;
        assert_eq!(db.put("k", "").await.expect_err("a fence").code(), Some(ErrorCode::Fenced));
        assert_eq!(db.get("k").await.expect("a get"), Some("not copied".into()));
        change_fence(&client, FenceRequest::default()).await;
        db.put("k", "again").await.expect("a put");
        watch.events(1).await;
    });
}

#[test]
fn requests_that_wait_for_a_change_end() {
    run(async {
        let (old, new) = pair(&["--partitions=1"]).await;
        let client = old.client(0);
        let (holder, waiter) = (client.grant(600).await.expect("a lease"), client.grant(600).await.expect("a lease"));
        let mut election = ElectionClient::new(client.channel());
        let campaign = CampaignRequest { name: "e".into(), lease: holder, value: "v".into() };
        election.campaign(campaign).await.expect("leadership");
        let mut leaders = election.observe(LeaderRequest { name: "e".into() }).await.expect("a stream").into_inner();
        leaders.message().await.expect("the leader");
        let mirror = Cluster::start(1).await;
        let mirroring = start_follower(&format!("make-mirror {} {}", mirror.endpoints()[0], endpoints(&old)), &[]);
        let switching = async {
            eventually("a contender and a mirrored key", || async {
                let contenders = client.range(prefix_request("e/")).await.expect("a range").count;
                let mirrored = mirror.client(0).get("k").await.expect("a get").count;
                (contenders == 2 && mirrored == 1).ok_or_else(|| mirroring.output())
            })
            .await;
            switch(&old, &new).await;
            assert_fenced(election.leader(LeaderRequest { name: "e".into() }).await);
        };
        let (locked, ()) = tokio::join!(client.lock("e", waiter), switching);
        assert_fenced(locked);
        assert_fenced(leaders.message().await);
        let ended = mirroring.ended().await;
        assert!(ended.output.contains(TAKEN_OVER), "{}", ended.output);
    });
}

#[test]
fn an_edge_follows_the_new_site_or_refuses_like_the_old_one() {
    run(async {
        let (old, new) = pair(&[]).await;
        let left = Edge::start(&old.endpoints()[0], &[]).await;
        let chained = Edge::start(&left.endpoint(), &[]).await;
        let moved = Edge::start(&[old.endpoints(), new.endpoints()].concat().join(","), &[]).await;
        let watches = [open_watch(&left.client()).await, open_watch(&chained.client()).await];
        switch(&old, &new).await;
        for (edge, mut watch) in [&left, &chained].into_iter().zip(watches) {
            let client = edge.client();
            assert_fenced(client.get("k").await);
            assert_fenced(watch.try_next().await);
            check_new_watch_is_refused(&client).await;
            read(&client, "eventual", "k").await.expect("old data");
        }
        eventually("the edge follows the new site", || async {
            let found = moved.client().get("k").await.map_err(|status| status.to_string())?;
            assert_eq!(found.kvs[0].value, "new");
            Ok(())
        })
        .await;
    });
}

#[test]
fn clients_with_both_sites_move_to_the_new_one() {
    run(async {
        let (old, new) = pair(&[]).await;
        let both = [old.endpoints(), new.endpoints()].concat();
        // Each client has its own connection, and so meets the fence with another kind of request.
        let [reader, writer, transactor, watcher, worker] =
            join_all([(); 5].map(|()| connect(&both))).await.try_into().map_err(drop).expect("five clients");
        let first = writer.put("w", "").await.expect("a put");
        write(&transactor, "t", "").await.expect("a commit");
        worker.submit("job", ["task"]).await.expect("a job");
        let mut watch = watcher.watch_key("k").await.expect("a watch");
        let cache = watcher.cache("k").await.expect("a cache");
        let at_both = format!("--endpoints {} --dial-timeout 30s --command-timeout 30s", both.join(","));
        let command = start_follower(&format!("watch k --rev 1 {at_both}"), &[]);
        command.prints("old").await;
        let revision = switch(&old, &new).await;

        assert_eq!(reader.get("k").await.expect("a get"), Some("new".into()));
        assert!(writer.put("w", "").await.expect("a put") > first);
        write(&transactor, "t", "moved").await.expect("a commit");
        assert_eq!(watch.next().await.expect("an event").value, Some("new".into()));
        cache.wait_for(revision).await.expect("a current cache");
        assert_eq!(cache.get("k"), Some("new".into()));
        let handle = |task: Task| async move { Ok(task.done("")) };
        worker.job("job").work(1, handle).await.expect("a worker");
        assert_eq!(reader.job("job").wait().await.expect("an ended job").committed, 1);
        command.prints("new").await;
        check(0, &format!("get k {at_both}"), "new").await;
    });
}

#[test]
fn clients_with_only_the_old_site_fail() {
    run(async {
        let (old, new) = pair(&[]).await;
        let db = connect(&old.endpoints()).await;
        let mut watch = db.watch_key("k").await.expect("a watch");
        let cache = db.cache("k").await.expect("a cache");
        let command = start_follower(&format!("watch k --rev 1 {}", endpoints(&old)), &[]);
        command.prints("old").await;
        switch(&old, &new).await;

        let check = |error: Error| {
            assert_eq!((error.code(), error.outcome()), (Some(ErrorCode::Fenced), Outcome::NotApplied), "{error}");
        };
        check(db.get("k").await.expect_err("a refusal"));
        check(db.put("k", "").await.expect_err("a refusal"));
        check(watch.next().await.expect_err("the end of the watch"));
        check(eventually("an error of the cache", || async { cache.error().ok_or_else(String::new) }).await);
        let ended = command.ended().await;
        assert!(ended.status.code() == Some(1) && ended.output.contains(TAKEN_OVER), "{}", ended.output);
    });
}

#[test]
fn a_finish_fences_a_sinew_source_by_default() {
    run(async {
        let (old, new) = pair(&[]).await;
        exits(0, &format!("{} --finish", migrate(&old, &new))).await;
        assert_fenced(old.client(0).put("k", "lost").await);
        assert_fenced(old.client(0).get("k").await);
    });
}

#[test]
fn a_finish_without_a_fence_refuses_a_target_that_has_missed_a_delete() {
    run(async {
        let old = Cluster::start_with(1, &["--partitions=1"]).await;
        let client = old.client(0);
        put(&client, "d/1", "").await;
        let after = put(&client, "d/2", "").await;
        let new = standby_of(&old, 1, &[]).await;
        let delete = DeleteRangeRequest { key: "d/".into(), range_end: "d0".into(), prev_kv: false };
        client.kv().delete_range(delete).await.expect("a delete");
        let through = put(&client, "k", "v").await;
        let deleted = KeyValue { key: "d/1".into(), mod_revision: after + 1, ..KeyValue::default() };
        let events = vec![
            Event { r#type: EventType::Delete.into(), kv: Some(deleted), prev_kv: None },
            Event { kv: client.get("k").await.expect("a get").kvs.pop(), ..Event::default() },
        ];
        let changes = ImportChangesRequest { after, offset: 0, through, events };
        ImportClient::new(new.client(0).channel()).changes(changes).await.expect("an import");

        let finish = format!("{} --finish --fence-source=false", migrate(&old, &new));
        check(1, &finish, "it has 2 keys, and the source 1").await;
        assert!(new.client(0).import_status().await.importing);
    });
}

mod slow {
    use super::*;

    /// Such a member passes a read to a holder without consulting its own replica of group 0.
    #[test]
    #[ignore = "slow"]
    fn a_member_that_has_missed_the_switch_reads_nothing_through_holders() {
        run(async {
            let old = Cluster::start_with(5, &["--partitions=16", "--replication-factor=3"]).await;
            old.settled().await;
            let keys: Vec<String> = (0..32).map(|number| format!("{number}/k")).collect();
            let leader = old.leader().await;
            let paused = (leader + 1) % 5;
            let client = old.client(paused);
            for key in &keys {
                eventually("a read", || async { client.get(key).await.map_err(|status| status.to_string()) }).await;
            }
            old.pause(paused);
            let fence = FenceRequest { standby: 7, ..FenceRequest::default() };
            change_fence(&old.client(leader), fence).await;
            change_fence(&old.client(leader), FenceRequest { commit: true, ..fence }).await;
            let resume = async {
                // The reads only become more likely to overtake the log if they arrive first.
                tokio::time::sleep(Duration::from_millis(50)).await;
                old.resume(paused);
            };
            let (results, ()) = tokio::join!(join_all(keys.iter().map(|key| client.get(key))), resume);
            assert!(results.iter().all(Result::is_err), "{results:?}");

            for key in &keys {
                eventually("a refusal", || async {
                    let status = client.get(key).await.expect_err("a refusal");
                    (ErrorCode::of(&status) == Some(ErrorCode::Fenced)).ok_or_else(|| status.to_string())
                })
                .await;
                eventually("an exempt read", || async {
                    let request = with_metadata(api::EXEMPT_METADATA, "true", get_request(key));
                    client.kv().range(request).await.map_err(|status| status.to_string())
                })
                .await;
            }
        });
    }
}
