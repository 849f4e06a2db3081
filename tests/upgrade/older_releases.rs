//! Releases before the previous one: their clusters are upgraded through it, or with all members stopped, and their
//! command-line tools still work. `support_window` tests the refusal of their members without their binaries.

use api::etcdserverpb::AuthUserAddRequest;
use api::etcdserverpb::auth_client::AuthClient;
use api::sinew::v1::ImportLeasesRequest;
use base::ClusterVersion;
use tonic::Code;

use crate::support::cluster::Cluster;
use crate::support::commands::{apply, status_shows};
use crate::support::error_texts::check_error_texts;
use crate::support::load::Load;
use crate::support::migrate::{migrate, start_follower, start_standby, write_and_await};
use crate::support::partitions::SIXTEEN;
use crate::support::releases::{
    LOCKING, advice, check_tools, check_unknown_outcomes, install, prepare_with_release, program, start_as,
    start_with_release,
};
use crate::support::scenario::{eventually, run, seed};
use crate::support::versions::{check_format, wait_for_format};

/// The releases, with the flags of their clusters.
const CLUSTERS: [(ClusterVersion, &[&str]); 6] = [
    (ClusterVersion::FIRST, &[]),
    (ClusterVersion::SECOND, &[]),
    (ClusterVersion::SECOND, &SIXTEEN),
    (ClusterVersion::THIRD, &SIXTEEN),
    (ClusterVersion::FOURTH, &[]),
    (LOCKING, &[]),
];

async fn add_alice(cluster: &Cluster) -> Result<(), tonic::Status> {
    let alice = AuthUserAddRequest { name: "alice".to_owned(), password: "a".to_owned(), ..Default::default() };
    AuthClient::new(cluster.client(0).channel()).user_add(alice).await.map(drop)
}

/// Checks that nothing enters the log that a member of the release `old` could not apply.
async fn check_later_features_are_refused(cluster: &Cluster, old: ClusterVersion) {
    let refused = cluster.client(0).import().leases(ImportLeasesRequest::default()).await;
    assert_eq!(refused.expect_err("it is not a standby").code(), Code::FailedPrecondition);
    if old < ClusterVersion::LIMITS {
        let refused =
            cluster.command(0, &["limit", "set", "a", "--prefix=a", "--keys=1", "--command-timeout=60s"]).await;
        assert!(refused.code == Some(1) && refused.err.contains("finish the upgrade"), "{refused:?}");
    }
    if old == ClusterVersion::FOURTH {
        let refused = cluster.command(0, &["partition", "split", "--at=1/", "--at=2/", "--command-timeout=60s"]).await;
        assert!(refused.code == Some(1) && refused.err.contains("cluster version 5"), "{refused:?}");
    }
    if old < ClusterVersion::SPLITS {
        let refused = cluster.command(0, &["partition", "grow", "--to", "32", "--command-timeout=60s"]).await;
        assert!(refused.code == Some(1) && refused.err.contains("version"), "{refused:?}");
    }
    if old < ClusterVersion::USERS {
        let refused = add_alice(cluster).await.expect_err("one member does not support users");
        assert!(refused.message().contains("a version that supports users and roles"), "{refused}");
    }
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
                assert!(!cluster.wait_exit(0).await.success());
                assert!(cluster.output(0).contains(&advice(old)), "{}", cluster.output(0));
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
                eventually("an upgraded member reports the old one", || async {
                    let output = cluster.output(0) + &cluster.output(1);
                    if output.contains(&advice(old)) { Ok(()) } else { Err(output) }
                })
                .await;
                check_later_features_are_refused(&cluster, old).await;
                assert_eq!(check_format(&cluster, old), Ok(()));

                start_as(&mut cluster, 2, None).await;
                wait_for_format(&cluster, ClusterVersion::LATEST).await;
                eventually("a user", || async { add_alice(&cluster).await.map_err(|status| status.to_string()) }).await;
                // From cluster version 3 on, a new leader of several partitions derives its first revision in another
                // way.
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
    fn the_tools_of_older_releases_work() {
        check_tools(ClusterVersion::FIRST);
        for release in [ClusterVersion::SECOND, ClusterVersion::THIRD, ClusterVersion::FOURTH, LOCKING] {
            check_tools(release);
            check_unknown_outcomes(release);
        }
    }

    #[test]
    #[ignore = "soak"]
    fn the_errors_of_older_releases_are_recognized() {
        for release in ClusterVersion::FIRST.0..ClusterVersion::PREVIOUS.0 {
            check_error_texts(ClusterVersion(release));
        }
    }

    #[test]
    #[ignore = "soak"]
    fn a_standby_of_release_0_4_shows_that_it_cannot_copy_users() {
        run(async {
            let source = start_with_release(ClusterVersion::FOURTH, 1, &[]).await;
            let mut target = start_standby(&source, prepare_with_release(ClusterVersion::FOURTH, 1, &[])).await;
            // That release exports no users, so they need the download of a snapshot.
            let follower = start_follower(&migrate(&source, &target), &[("TMPDIR", "/dev/null/missing")]);
            follower.prints("Caught up").await;
            start_as(&mut target, 0, None).await;
            apply(&source, "user add alice --no-password").await;
            status_shows(&target, "cannot copy the users and roles").await;
            write_and_await(&source.client(0), &target.client(0), "later").await;
        });
    }
}
