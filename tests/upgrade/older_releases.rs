//! Releases before the previous one: their clusters are upgraded through it, or with all members stopped.
//! `support_window` tests the refusal of their members without their binaries.

use api::etcdserverpb::AuthUserAddRequest;
use api::etcdserverpb::auth_client::AuthClient;
use base::ClusterVersion;

use crate::support::cluster::Cluster;
use crate::support::commands::{apply, status_shows};
use crate::support::load::Load;
use crate::support::migrate::{migrate, start_follower, start_standby, write_and_await};
use crate::support::partitions::SIXTEEN;
use crate::support::releases::{
    FIFTH, advice, install, program, refusal, start_as, start_with_release, wait_for_output,
};
use crate::support::scenario::{eventually, run, seed};
use crate::support::versions::{format, wait_for_format};

/// The releases, with the flags of their clusters.
const CLUSTERS: [(ClusterVersion, &[&str]); 6] = [
    (ClusterVersion::FIRST, &[]),
    (ClusterVersion::SECOND, &[]),
    (ClusterVersion::SECOND, &SIXTEEN),
    (ClusterVersion::THIRD, &SIXTEEN),
    (ClusterVersion::FOURTH, &[]),
    (FIFTH, &[]),
];
/// Release 0.1 announces no version, and so is refused like any peer that violates the protocol.
const WITHOUT_STARTS: &str = "peer sent a message before the list of its starts";

async fn add_alice(cluster: &Cluster) -> Result<(), tonic::Status> {
    let alice = AuthUserAddRequest { name: "alice".to_owned(), password: "a".to_owned(), ..Default::default() };
    AuthClient::new(cluster.client(0).channel()).user_add(alice).await.map(drop)
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn a_rolling_upgrade_is_refused_and_succeeds_through_the_previous_release() {
        for (old, flags) in CLUSTERS {
            run(async {
                let mut cluster = start_with_release(old, 3, flags).await;
                let load = Load::start(&cluster, 4, &mut seed(43));
                load.progress(200).await;
                install(&mut cluster, 0, None).await;
                cluster.restart(0);
                if old == ClusterVersion::FIRST {
                    wait_for_output(&cluster, &[0], WITHOUT_STARTS).await;
                    cluster.kill(0);
                } else {
                    assert!(!cluster.wait_exit(0).await.success());
                    assert!(cluster.output(0).contains(&advice(old)), "{}", cluster.output(0));
                }
                cluster.nodes[0].program = Some(program(old));
                cluster.restart(0);
                cluster.wait_ready().await;
                // Release 0.3 accepts the members of all earlier releases.
                for version in ((old.0 + 1).max(ClusterVersion::THIRD.0)..=ClusterVersion::LATEST.0).map(ClusterVersion)
                {
                    let release = (version < ClusterVersion::LATEST).then_some(version);
                    for at in 0..3 {
                        start_as(&mut cluster, at, release).await;
                        load.progress(200).await;
                    }
                    wait_for_format(&cluster, version).await;
                }
                load.finish_and_check(&mut cluster).await;
            });
        }
    }

    #[test]
    #[ignore = "soak"]
    fn a_stopped_cluster_is_upgraded_directly_and_a_forgotten_member_stops_no_other() {
        for (old, flags) in CLUSTERS {
            run(async {
                let mut cluster = start_with_release(old, 3, flags).await;
                let load = Load::start(&cluster, 4, &mut seed(44));
                load.progress(200).await;
                for (at, release) in [None, None, Some(old)].into_iter().enumerate() {
                    install(&mut cluster, at, release).await;
                }
                (0..3).for_each(|at| cluster.restart(at));
                load.progress(200).await;
                let report = if old == ClusterVersion::FIRST { WITHOUT_STARTS.to_owned() } else { refusal(old) };
                wait_for_output(&cluster, &[0, 1], &report).await;
                eventually("a user", || async { add_alice(&cluster).await.map_err(|status| status.to_string()) }).await;
                assert_eq!(format(&cluster.nodes[0].data_dir), format!("sinew-data {}", ClusterVersion::BASELINE));

                // The old member has stopped by itself if the raise has reached it.
                cluster.kill(2);
                cluster.nodes[2].program = None;
                cluster.restart(2);
                wait_for_format(&cluster, ClusterVersion::LATEST).await;
                // A new leader of several partitions no longer derives its first revision as release 0.2 did.
                let leader = cluster.leader().await;
                cluster.kill(leader);
                load.progress(200).await;
                cluster.restart(leader);
                load.finish_and_check(&mut cluster).await;
            });
        }
    }

    #[test]
    #[ignore = "soak"]
    fn a_standby_shows_that_it_cannot_copy_the_users_of_release_0_4() {
        run(async {
            let source = start_with_release(ClusterVersion::FOURTH, 1, &[]).await;
            let target = start_standby(&source, Cluster::prepare(1, &[])).await;
            // That release exports no users, so they need the download of a snapshot.
            let follower = start_follower(&migrate(&source, &target), &[("TMPDIR", "/dev/null/missing")]);
            follower.prints("Caught up").await;
            apply(&source, "user add alice --no-password").await;
            status_shows(&target, "cannot copy the users and roles").await;
            write_and_await(&source.client(0), &target.client(0), "later").await;
        });
    }
}
