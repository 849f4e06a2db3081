//! A standby site: its lag, catching up from an archive, and the planned switch with its fence.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use api::etcdserverpb::TxnRequest;
use rustix::process::Signal;
use tonic::Code;

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::auth::Admin;
use crate::support::client::{
    Client, compact, get_request, prefix_request, put, put_op, put_request, revision, with_metadata,
};
use crate::support::cluster::Cluster;
use crate::support::commands::{check, exits};
use crate::support::metrics::metrics;
use crate::support::migrate::{migrate, standby_of, start_follower, verify, write_and_await};
use crate::support::scenario::{eventually, run};

/// Switches to `target` while every member of `source` is written to. Each acknowledged write must arrive.
async fn switch_under_load(source: &Cluster, target: &Cluster, prefix: &str) {
    let (acknowledged, writes) = (RefCell::new(Vec::new()), Cell::new(0));
    let writer = async |(number, client): (usize, Client)| {
        loop {
            writes.set(writes.get() + 1);
            // With several partitions, two directories make most of them cross-partition transactions.
            let keys = (0..=number % 2).map(|directory| format!("{prefix}{directory}/{}", writes.get()));
            let keys: Vec<String> = keys.collect();
            let success = keys.iter().map(|key| put_op(key, "")).collect();
            match client.txn(TxnRequest { success, ..Default::default() }).await {
                Ok(_) => acknowledged.borrow_mut().extend(keys),
                Err(status) if status.metadata().get("sinew-error").is_some_and(|code| code == "fenced") => return,
                Err(status) => assert_ne!(status.code(), Code::FailedPrecondition, "{status}"),
            }
        }
    };
    let clients = [source.clients(), source.clients()].concat();
    let writers = futures_util::future::join_all(clients.into_iter().enumerate().map(writer));
    let line = format!("{} --finish --fence-source", migrate(source, target));
    tokio::join!(writers, check(0, &line, "The import is finished"));
    let found = target.client(0).range(prefix_request(prefix)).await.expect("a range").kvs;
    let mut lost = acknowledged.take();
    assert!(!lost.is_empty());
    lost.retain(|key| found.binary_search_by(|pair| pair.key[..].cmp(key.as_bytes())).is_err());
    assert_eq!(lost, [""; 0]);
    check(0, &line, "The import is finished").await;
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_planned_switch_and_the_way_back_lose_no_acknowledged_write() {
        run(async {
            let mut old = Cluster::start_with(3, &["--partitions", "4"]).await;
            let lease = old.client(0).grant(600).await.expect("a lease");
            old.client(0).put_leased("lock", lease).await;
            let new = standby_of(&old, 1, &["--partitions", "1"]).await;
            let follower = start_follower(&migrate(&old, &new), &[]);
            follower.prints("Caught up").await;
            switch_under_load(&old, &new, "there").await;
            follower.finishes("The import is finished").await;
            assert_eq!(new.client(0).keep_alive(lease).await.expect("a renewal"), 600);

            // The fence outlasts a restart, whose election raises the revision, but not to one that the target uses.
            (0..3).for_each(|at| old.kill(at));
            (0..3).for_each(|at| old.restart(at));
            old.wait_ready().await;
            let refused =
                [old.client(1).put("k", "v").await.map(drop), old.client(1).keep_alive(lease).await.map(drop)];
            assert!(refused.iter().all(|it| it.as_ref().is_err_and(|status| status.message().contains("fenced"))));
            let probe = with_metadata(api::EXEMPT_METADATA, "true", get_request("k"));
            let seen = revision(old.client(1).kv().range(probe).await.expect("a get").get_ref().header.as_ref());
            assert!(put(&new.client(0), "k", "v").await > seen);
            check(1, &format!("status {}", endpoints(&old)), "this cluster is fenced for a switch to cluster").await;
            assert_eq!(metrics(&old, 1).await.values("sinew_fenced", ""), [1.0]);
            check(1, &format!("{} --unfence-source", migrate(&old, &new)), "the target has taken over").await;
            drop(old);

            let back = standby_of(&new, 1, &["--partitions", "4"]).await;
            switch_under_load(&new, &back, "back").await;
            check(0, &verify(&new, &back), "The stores match").await;
            // A snapshot of a fenced cluster has no fence.
            let copy = standby_of(&new, 1, &[]).await;
            exits(0, &format!("migrate --finish --force {}", endpoints(&copy))).await;
            put(&copy.client(0), "k", "v").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_fence_stops_expiry_and_can_be_lifted_while_the_target_is_a_standby() {
        use api::sinew::v1::FenceRequest;
        use api::sinew::v1::replication_client::ReplicationClient;

        run(async {
            let (source, other) = (Cluster::start(1).await, Cluster::start(1).await);
            let client = source.client(0);
            put(&client, "k", "v").await;
            put(&other.client(0), "k", "other").await;
            let target = standby_of(&source, 1, &[]).await;
            check(1, &format!("{} --finish --fence-source", migrate(&other, &target)), "not a copy").await;
            put(&other.client(0), "k", "a wrong source is not fenced").await;

            // As after a switch that was interrupted. The lease is granted with the fence, so that it cannot expire
            // before.
            let standby = target.client(0).get("k").await.expect("a get").header.expect("a header").cluster_id;
            let request = async |request| ReplicationClient::new(client.channel()).fence(request).await;
            let fence = async |standby| request(FenceRequest { standby, ..Default::default() }).await;
            eventually("a fence with a leased key", || async {
                fence(0).await.expect("no fence");
                let lease = client.grant(2).await.expect("a lease");
                let leased = api::etcdserverpb::PutRequest { lease, ..put_request("leased", "") };
                client.put_request(leased).await.map_err(|status| status.to_string())?;
                fence(standby).await.expect("a fence");
                (client.get("leased").await.expect("a get").count == 1).ok_or_else(String::new)
            })
            .await;
            assert_eq!(fence(standby + 1).await.expect_err("a conflict").code(), Code::FailedPrecondition);
            tokio::time::sleep(Duration::from_secs(3)).await;
            assert_eq!(client.get("leased").await.expect("a get").count, 1);

            check(0, &format!("{} --unfence-source", migrate(&source, &target)), "accepts writes").await;
            put(&client, "k", "again").await;
            eventually("the lease expires", || async {
                (client.get("leased").await.expect("a get").count == 0).ok_or_else(String::new)
            })
            .await;

            // After the commit, the request that opens the target may be on its way.
            let commit = FenceRequest { standby, commit: true, ..Default::default() };
            request(commit).await.expect_err("the switch was given up");
            fence(standby).await.expect("a fence");
            request(commit).await.expect("a commit");
            check(1, &format!("{} --unfence-source", migrate(&source, &target)), "the switch is committed").await;
            check(0, &format!("{} --finish --fence-source", migrate(&source, &target)), "is finished").await;
            check(0, &format!("{} --unfence-source --force", migrate(&source, &target)), "accepts writes").await;
            check(1, &format!("{} --finish --fence-source", migrate(&source, &target)), "IS NOT FENCED").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_standby_shows_its_lag_and_catches_up_from_an_archive_after_a_compaction() {
        run(async {
            let (archive, source) =
                (TestArchive::in_directory(), Cluster::start_with(1, &["--bcrypt-cost", "4"]).await);
            let (writer, backup) = (source.client(0), archive.start(&source, ""));
            backup.prints(RESTORABLE).await;
            put(&writer, "a", "v").await;
            let target = standby_of(&source, 1, &["--partitions", "4"]).await;
            let status = format!("status {}", endpoints(&target));
            let is_current = || async {
                let output = exits(0, &status).await;
                let is_current = output.contains("s behind the source\n") && output.contains("Trouble         none");
                if is_current { Ok(()) } else { Err(output) }
            };
            let follower = start_follower(&migrate(&source, &target), &[]);
            eventually("a report of the lag", is_current).await;
            follower.signal(Signal::INT);
            follower.finishes("Interrupted").await;
            eventually("an old report", || async {
                target.client(0).report_progress("", 300_000).await;
                let output = exits(0, &status).await;
                if output.contains("this standby lacks the source's changes since") { Ok(()) } else { Err(output) }
            })
            .await;
            assert!(metrics(&target, 0).await.values("sinew_standby_lag_seconds", "")[0] >= 300.0);

            let lease = writer.grant(600).await.expect("a lease");
            writer.put_leased("b", lease).await;
            Admin::new(writer.channel()).add_user("alice", None).await;
            let last = put(&writer, "c", "v").await;
            archive.reaches(last).await;
            compact(&writer, last).await;
            check(1, &migrate(&source, &target), "catch up with --from ARCHIVE").await;

            let other = TestArchive::in_directory();
            let stranger = Cluster::start(1).await;
            let strange_backup = other.start(&stranger, "");
            strange_backup.prints(RESTORABLE).await;
            while put(&stranger.client(0), "a", "of another cluster").await < last {}
            stop(strange_backup).await;
            let from = |archive: &TestArchive| format!("migrate --from {} {}", archive.url, endpoints(&target));
            check(1, &from(&other), "not a copy").await;

            let follower = start_follower(&from(&archive), &[]);
            write_and_await(&writer, &target.client(0), "d").await;
            eventually("a report of the lag", is_current).await;
            eventually("the users and leases arrive", || async {
                let ended = archive.command(&verify(&source, &target)).await;
                if ended.status.success() { Ok(()) } else { Err(ended.output) }
            })
            .await;
            drop(follower);

            put(&writer, "e", "only in the archive").await;
            stop(backup).await;
            drop(source);
            check(0, &format!("{} --finish --force", from(&archive)), "last known to have all of them").await;
            assert_eq!(target.client(0).get("e").await.expect("a get").count, 1);
            assert!(metrics(&target, 0).await.values("sinew_standby_lag_seconds", "").is_empty());
        });
    }
}
