//! Locks, elections and jobs through a member that holds no partition: only other members can wake its requests.

use std::time::Duration;

use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::{CompactionRequest, MoveLeaderRequest, PutRequest};
use api::v3electionpb::LeaderRequest;
use api::v3electionpb::election_client::ElectionClient;
use tonic::Status;

use crate::support::background::Ended;
use crate::support::client::{put_request, revision};
use crate::support::cluster::Cluster;
use crate::support::contention::{Candidate, Contended, available, observed, wait_for_count};
use crate::support::files::{file, path};
use crate::support::jobs::job;
use crate::support::metrics::metrics;
use crate::support::scenario::{eventually, run};

#[test]
fn a_job_is_run_and_removed_by_a_leader_without_replicas() {
    run(async {
        let cluster = Cluster::start_with(3, &["--partitions=2", "--replication-factor=1"]).await;
        let at = cluster.holders().await.empty[0];
        let target_id = cluster.client(at).id().await;
        eventually("the member without replicas leads", || async {
            let leader = cluster.client(cluster.leader().await);
            let moved = MaintenanceClient::new(leader.channel()).move_leader(MoveLeaderRequest { target_id }).await;
            if cluster.leader().await == at { Ok(()) } else { Err(format!("{moved:?}")) }
        })
        .await;
        let reads = || async { metrics(&cluster, at).await.values("sinew_remote_calls_total", "service=\"read\"") };
        eventually("the reaper finds no job, and stops reading", || async {
            let before = reads().await.iter().sum::<f64>();
            tokio::time::sleep(Duration::from_millis(1100)).await;
            let after = reads().await.iter().sum::<f64>();
            if before > 0.0 && after <= before { Ok(()) } else { Err(format!("{before} reads, then {after}")) }
        })
        .await;

        let done = |words: &[&str]| {
            let Ended { status, output } =
                job(&cluster, words).env("SINEW_ENDPOINTS", cluster.nodes[at].endpoint()).run();
            assert!(status.success(), "{words:?}: {output}");
            output
        };
        let tasks: String = (0..20).map(|number| format!("{number}\n")).collect();
        done(&["submit", "numbers", "--lanes=4", "-f", path(&file(&tasks))]);
        // The worker exits when the reaper has ended the job.
        done(&["work", "numbers", "--parallel=4", "--", "cat"]);
        assert!(done(&["verify", "numbers"]).contains("each of 20 tasks is accounted for exactly once"));
        done(&["remove", "numbers"]);
        // Only the marker of its name is left.
        wait_for_count(&cluster.client(at), "sinew-jobs/", 1).await;
    });
}

#[test]
fn observers_of_an_election_share_their_calls() {
    const OBSERVERS: usize = 100;
    const VALUES: usize = 5;
    run(async {
        let cluster = Cluster::start_with(2, &["--partitions=2", "--replication-factor=1"]).await;
        cluster.set_drained(1, true).await;
        let holder = cluster.client(0);
        let candidate = Candidate(holder.clone(), available("a lease", || holder.grant(600)).await);
        let leader = candidate.campaign("first").await;
        let (mut client, mut observers) = (ElectionClient::new(cluster.client(1).channel()), Vec::new());
        for _ in 0..OBSERVERS {
            let observe = client.observe(LeaderRequest { name: "election".into() }).await;
            observers.push(observe.expect("a stream").into_inner());
        }
        let mut calls = Vec::new();
        for value in (0..VALUES).map(|number| number.to_string()) {
            candidate.proclaim(&leader, &value).await;
            for observer in &mut observers {
                observed(observer, &value).await;
            }
            calls.push(metrics(&cluster, 1).await.values("sinew_remote_calls_total", "").iter().sum::<f64>());
        }
        // The first two values may arrive while the observers still catch up.
        assert!(calls[VALUES - 1] - calls[1] < (OBSERVERS / 10) as f64, "{calls:?}");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn locks_and_elections_are_handed_over_on_a_member_without_replicas() {
        run(async {
            let mut cluster = Cluster::start_with(4, &["--partitions=2", "--replication-factor=3"]).await;
            let killed = cluster.set_drained(3, true).await.leaders[1];
            let (holder, waiter) = (cluster.client((killed + 1) % 3), cluster.client(3));
            let first = available("a lease", || holder.grant(600)).await;
            let second = available("a lease", || waiter.grant(600)).await;

            // These directories are in both partitions.
            let mut locks = Vec::new();
            for number in 0..8 {
                locks.push(Contended::new(format!("lock{number}"), (&holder, first), (&waiter, second)).await);
            }
            locks.remove(0).unlock(&holder).await;

            // The holder's key is moved to a lease that is never renewed.
            let expiring = locks.remove(0);
            available("a short lease", || async {
                let lease = holder.grant(2).await?;
                let put = PutRequest { lease, ..put_request(&expiring.key, "") };
                holder.put_request(put).await.map_err(|status| Status::unavailable(status.to_string()))
            })
            .await;
            expiring.wait_for_handover().await;

            // The observer starts after the leader's last write has been compacted.
            let (one, two) = (Candidate(holder.clone(), first), Candidate(waiter.clone(), second));
            let leader = one.campaign("one").await;
            available("a compaction", || async {
                holder.put("later", "").await?;
                let revision = revision(holder.put("later", "").await?.header.as_ref());
                holder.kv().compact(CompactionRequest { revision, physical: false }).await
            })
            .await;
            let observe =
                ElectionClient::new(waiter.channel()).observe(LeaderRequest { name: "election".into() }).await;
            let mut observer = observe.expect("a stream").into_inner();
            assert_eq!(observed(&mut observer, "one").await, ["one"]);
            let successor = tokio::spawn(async move { two.campaign("two").await });

            cluster.kill(killed);
            for lock in locks {
                lock.unlock(&holder).await;
            }
            let mut expected: Vec<_> = (0..20).map(|number| number.to_string()).collect();
            for value in &expected {
                one.proclaim(&leader, value).await;
            }
            assert!(!successor.is_finished(), "there are two leaders");
            one.resign(&leader).await;
            expected.push("two".to_owned());
            assert_eq!(observed(&mut observer, "two").await, expected);
            assert!(successor.await.expect("no panic").rev > leader.rev);
        });
    }
}
