//! Restores to a time at which the backup was not running.

mod slow {
    use archive::time;

    use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
    use crate::support::client::put;
    use crate::support::cluster::Cluster;
    use crate::support::scenario::{eventually, run};

    /// More than the age of a mark that still stands for a later time.
    const INTERRUPTION_MS: u64 = 5_100;

    #[test]
    #[ignore = "slow"]
    fn a_time_during_an_interruption_does_not_select_the_state_from_before_it() {
        run(async {
            let archive = TestArchive::in_directory();
            let cluster = Cluster::start(1).await;
            let client = cluster.client(0);
            put(&client, "k", "old").await;
            stop(archive.start(&cluster, "")).await;
            let wanted_ms = time::now_ms() + INTERRUPTION_MS;
            let good = put(&client, "k", "good").await;
            eventually("the wanted time has passed", || async {
                if time::now_ms() > wanted_ms { Ok(()) } else { Err("not yet".to_owned()) }
            })
            .await;
            let backup = archive.start(&cluster, "");
            backup.prints(RESTORABLE).await;
            archive.reaches(put(&client, "k", "mistake").await).await;
            stop(backup).await;

            let (wanted, to_cluster) = (time::format(wanted_ms), endpoints(&cluster));
            let revert = format!("revert k --archive=ARCHIVE --yes {to_cluster}");
            for command in ["backup extract ARCHIVE wanted.snap", &revert] {
                archive.check(1, &format!("{command} --to-time={wanted}"), "recorded no times between").await;
            }
            archive.check(0, &format!("{revert} --to-revision={good}"), "Reverted 1 key").await;
            assert_eq!(client.get("k").await.expect("a read").kvs[0].value, "good");
        });
    }
}
