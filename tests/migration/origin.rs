//! Sources and standbys that only their history IDs distinguish.

use crate::support::archive::{TestArchive, endpoints, stop};
use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::commands::{check, exits, status_shows};
use crate::support::history_id::{history_id, replace_data};
use crate::support::migrate::{migrate, standby_of, start_follower, twin_of, verify};
use crate::support::scenario::run;

#[test]
fn a_standby_refuses_a_reinstalled_source_with_equal_data_and_its_archive() {
    run(async {
        let mut source = Cluster::start(1).await;
        let lease = source.client(0).grant(600).await.expect("a lease");
        let target = standby_of(&source, 1, &[]).await;
        let follower = start_follower(&migrate(&source, &target), &[]);
        follower.prints("Caught up").await;
        replace_data(&mut source, None).await;
        put(&source.client(0), "k", "of another history").await;

        let refusal = "it follows the history ID";
        check(1, &format!("{} --finish", migrate(&source, &target)), refusal).await;
        assert_eq!(follower.ended().await.status.code(), Some(1));
        status_shows(&target, "the target is not a copy of this source").await;
        let archive = TestArchive::in_directory();
        stop(archive.start(&source, "")).await;
        check(1, &format!("migrate --from {} {}", archive.url, endpoints(&target)), refusal).await;
        assert_eq!(target.client(0).get("k").await.expect("a get").count, 0);
        check(0, &format!("lease list {}", endpoints(&target)), &format!("{lease:016x}")).await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn one_standby_with_the_cluster_id_of_its_source_takes_over_and_a_second_does_not() {
        run(async {
            let source = Cluster::start(1).await;
            let (target, second) = tokio::join!(twin_of(&source), twin_of(&source));
            put(&source.client(0), "k", "v").await;
            assert!(!exits(2, &verify(&target, &target)).await.contains("--initial-cluster-token"));
            check(0, &format!("{} --finish --fence-source", migrate(&source, &target)), "The import is finished").await;
            check(0, &verify(&source, &target), "Compared 1 key").await;
            check(1, &format!("{} --finish --fence-source", migrate(&source, &second)), "fenced for another").await;
            check(1, &format!("{} --unfence-source", migrate(&source, &second)), "names another one").await;

            let history = history_id(&second.client(0)).await;
            exits(0, &format!("migrate --finish --force {}", endpoints(&second))).await;
            assert_eq!(history_id(&second.client(0)).await, history);
        });
    }
}
