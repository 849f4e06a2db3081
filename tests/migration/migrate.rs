//! `sinew migrate` with Sinew as the source: following, failures, the finish, and sources that it must refuse.

use std::time::Duration;

use api::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest, TxnRequest};
use api::mvccpb::{Event, KeyValue};
use api::sinew::v1::ImportChangesRequest;
use api::sinew::v1::import_client::ImportClient;
use rustix::process::Signal;

use crate::support::auth::{Admin, sign_in, sign_in_with};
use crate::support::cli::Cli;
use crate::support::client::{compact, create_request, put, put_op};
use crate::support::cluster::Cluster;
use crate::support::commands::{check, exits};
use crate::support::environment::binary;
use crate::support::migrate::{migrate, standby_of, start_follower, verify, write_and_await};
use crate::support::scenario::{eventually, run};
use crate::support::watch::{Stream, from, prefix};

fn force(target: &Cluster) -> String {
    format!("migrate --finish --force --endpoints {} --command-timeout 30s", target.nodes[0].endpoint())
}

/// `lost` is a revision of the source that was not copied.
async fn check_promotion(target: &Cluster, lost: i64) {
    let (client, output) = (target.client(0), exits(0, &force(target)).await);
    assert!(output.contains(&format!("after revision {} are not in the target", lost - 1)), "{output}");
    assert_eq!(client.get("k").await.expect("a read").kvs[0].value, "original");
    let revision = put(&client, "k", "new").await;
    assert!(revision > lost + 999_999_999, "{revision}");
    let repeated = exits(0, &force(target)).await;
    assert!(repeated.contains("is finished at") && output.contains(&repeated), "{output}, then {repeated}");
    let mut stream = Stream::open(&client).await;
    stream.create(from(lost + 1, prefix("k")));
    let (created, canceled) = (stream.next().await, stream.next().await);
    assert!(created.created && canceled.compact_revision > lost + 1, "{created:?}, {canceled:?}");
}

async fn check_incomplete_revision_is_never_applied(target: &Cluster, cursor: i64) {
    let (client, next) = (target.client(0), cursor + 1);
    let pair =
        KeyValue { key: "half".into(), create_revision: next, mod_revision: next, version: 1, ..Default::default() };
    let events = vec![Event { kv: Some(pair), ..Default::default() }];
    let half = ImportChangesRequest { after: cursor, offset: 0, through: cursor, events };
    ImportClient::new(client.channel()).changes(half).await.expect("a part of a revision");
    check(1, &force(target), "only a part of revision").await;
    check(0, &format!("{} --bump-revision 0", force(target)), &format!("at revision {cursor};")).await;
    assert_eq!(client.get("half").await.expect("a read").count, 0);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_standby_follows_through_failures_and_continues_the_revisions() {
        run(async {
            let mut source = Cluster::start(3).await;
            let writer = source.client(2);
            let first = put(&writer, "a/before", "1").await + 1;
            let mut target = standby_of(&source, 3, &["--partitions", "4"]).await;
            let status = format!("status --endpoints {}", target.nodes[2].endpoint());
            check(0, &status, "\nStandby         imported up to revision").await;

            // One revision that needs several watch fragments and several batches.
            for batch in 0..3 {
                let success = (0..100).map(|number| put_op(&format!("a/big/{batch}/{number:09000}"), "v")).collect();
                writer.txn(TxnRequest { success, ..Default::default() }).await.expect("a transaction");
            }
            let delete = DeleteRangeRequest { key: "a/big/".into(), range_end: "a/big0".into(), prev_kv: false };
            assert_eq!(writer.kv().delete_range(delete).await.expect("a delete").into_inner().deleted, 300);
            put(&writer, "a/largest", vec![7; 1_572_000]).await;
            let follower = start_follower(&migrate(&source, &target), &[]);
            follower.prints("Caught up at revision").await;
            follower.signal(Signal::INT);
            follower.finishes("Interrupted").await;

            let lease = writer.grant(600).await.expect("a lease");
            writer.put_leased("a/leased", lease).await;
            let follower = start_follower(&migrate(&source, &target), &[]);
            write_and_await(&writer, &target.client(2), "a/resumed").await;
            source.kill(0);
            target.kill(0);
            write_and_await(&writer, &target.client(2), "a/last").await;
            check(0, &verify(&source, &target), "The stores match").await;

            check(0, &format!("{} --finish --fence-source=false", migrate(&source, &target)), "is finished").await;
            follower.finishes("The import is finished").await;
            let mut histories = Vec::new();
            for cluster in [&source, &target] {
                let mut stream = Stream::open(&cluster.client(2)).await;
                stream.created(from(first, prefix("a/"))).await;
                let mut events = stream.events(604).await;
                events.sort_by_key(|event| event.kv.as_ref().map(|pair| (pair.mod_revision, pair.key.clone())));
                histories.push(events);
            }
            assert!(histories[0][..604] == histories[1][..604], "the histories differ");
            let last = histories[0][603].kv.as_ref().expect("a pair").mod_revision;
            assert!(put(&target.client(2), "a/after", "v").await > last);
            assert_eq!(target.client(2).keep_alive(lease).await.expect("a renewal"), 600);
            check(0, &format!("{status} -w json"), r#""standby":false"#).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn users_are_copied_from_a_source_with_gaps_only_when_they_change() {
        run(async {
            let source = Cluster::start_with(1, &["--partitions", "4", "--bcrypt-cost", "4"]).await;
            put(&source.client(0), "k", "v").await;
            let mut admin = Admin::new(source.client(0).channel());
            admin.add_user("bob", None).await;
            let target = standby_of(&source, 1, &[]).await;
            // A failed transaction may consume a revision without an event.
            source.client(0).txn(create_request("k", "w")).await.expect("a transaction");
            let line = migrate(&source, &target);
            let follower = start_follower(&line, &[("SINEW_USER", "root:root"), ("SINEW_FROM_USER", "root:root")]);
            follower.prints("Caught up at revision").await;
            assert!(!follower.output().contains("snapshot"), "{}", follower.output());

            admin.add_user("alice", None).await;
            admin.enable().await;
            let copy = target.client(0);
            let authenticates =
                || async { sign_in(copy.channel(), "alice").await.map_err(|status| status.to_string()) };
            eventually("alice is copied", authenticates).await;
            check(1, &format!("{line} --finish --user root:root"), "add --from-user root").await;
            check(1, &format!("{line} --finish --user root:root --from-user alice:alice"), "the root role").await;
            drop(follower);

            // Only the hash changes.
            let at_source = format!("--user root:root --endpoints {}", source.nodes[0].endpoint());
            Cli::program("sh")
                .arg("-c")
                .arg(format!("echo secret | \"$0\" user passwd alice --interactive=false {at_source}"))
                .arg(binary())
                .succeeds();
            let line = format!("{line} --user root:root --from-user root:root");
            let follower = start_follower(&line, &[]);
            follower.prints("Copied the users and roles").await;
            let output = exits(0, &format!("{line} --finish")).await;
            assert!(!output.contains("snapshot"), "{output}");
            follower.finishes("The import is finished").await;
            sign_in_with(copy.channel(), "alice", "secret".to_owned()).await.expect("the new password");
            assert!(sign_in(copy.channel(), "alice").await.is_err());
        });
    }

    #[test]
    #[ignore = "slow"]
    fn the_finish_refuses_client_writes_but_not_expiring_leases() {
        run(async {
            let source = Cluster::start(1).await;
            let client = source.client(0);
            let mut leases = Vec::new();
            for number in 0..60 {
                leases.push(client.grant(600).await.expect("a lease"));
                client.put_leased(&format!("leased/{number}"), leases[number]).await;
            }
            let target = standby_of(&source, 1, &["--partitions", "4"]).await;
            let follower = start_follower(&migrate(&source, &target), &[]);
            let finish = format!("{} --finish --fence-source=false", migrate(&source, &target));
            let write = async {
                loop {
                    put(&client, "busy", "v").await;
                }
            };
            tokio::select! {
                () = check(1, &finish, "the source is still being written to: the key \"busy\"") => {}
                () = write => {}
            }
            assert!(target.client(0).put("k", "v").await.is_err(), "the target is no standby");

            // In the history of the source, a revocation is the same as an expiry.
            let expire = async {
                for &id in &leases[1..] {
                    client.leases().lease_revoke(LeaseRevokeRequest { id }).await.expect("a revocation");
                    tokio::time::sleep(Duration::from_millis(40)).await;
                }
            };
            tokio::join!(check(0, &finish, "The import is finished"), expire);
            follower.finishes("The import is finished").await;
            let copy = target.client(0);
            assert_eq!(copy.keep_alive(leases[0]).await.expect("a renewal"), 600);
            assert_eq!(copy.keep_alive(leases[1]).await.expect("a renewal"), 0);
            check(0, &finish, "The import is finished").await;
            client.delete("leased/0").await.expect("a delete");
            check(1, &finish, "THE SOURCE CHANGED AFTER THE SWITCH: the key \"leased/0\" was deleted").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn wrong_sources_and_targets_are_refused_and_a_lost_source_needs_force() {
        run(async {
            let (mut source, other) = tokio::join!(Cluster::start(1), Cluster::start(1));
            let client = source.client(0);
            let cursor = put(&client, "k", "original").await;
            let (target, partitioned, torn) = tokio::join!(
                standby_of(&source, 1, &[]),
                standby_of(&source, 1, &["--partitions", "4"]),
                standby_of(&source, 1, &[])
            );
            check(2, &migrate(&target, &target), "are the same cluster").await;
            check(1, &migrate(&source, &other), "the target is not a standby").await;
            check(1, &migrate(&other, &target), "the target is not a copy of this source").await;
            // The revisions and versions of this one would fit.
            for value in ["another", "and another"] {
                put(&other.client(0), "k", value).await;
            }
            check(1, &migrate(&other, &target), "the target is not a copy of this source").await;

            let lost = put(&client, "k", "lost").await;
            compact(&client, lost).await;
            check(1, &migrate(&source, &target), "Restore the target from a newer snapshot").await;
            check(1, &verify(&source, &target), "a revision that both retain").await;

            source.kill(0);
            let at_target = format!("--endpoints {}", target.nodes[0].endpoint());
            check(1, &format!("{} --finish --dial-timeout 100ms", migrate(&source, &target)), "to the source").await;
            check(2, &format!("migrate --finish {at_target}"), "--force").await;
            check_promotion(&target, lost).await;
            check_promotion(&partitioned, lost).await;
            check_incomplete_revision_is_never_applied(&torn, cursor).await;
            check(2, &format!("{} --finish --bump-revision 5", migrate(&source, &target)), "needs --finish --force")
                .await;
        });
    }
}
