//! `sinew backup` on a good day: restoring a time or a revision, reverting, the retention, and the reports.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use archive::time;

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::auth::{Admin, sign_in};
use crate::support::client::{compact, put, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::restore_words;
use crate::support::environment::has_partitions;
use crate::support::http;
use crate::support::metrics::metrics;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run};

/// Waits until the archive has recorded a time after the call, and returns that.
async fn recorded_time(archive: &TestArchive, cluster: &Cluster) -> String {
    let now = time::now_ms();
    eventually("a later time", || async {
        // An idle cluster gets a segment only once a minute.
        put(&cluster.client(0), "clock", "").await;
        let list = archive.list().await?;
        let text = list["ranges"][0]["to"]["time"].as_str().ok_or("nothing is restorable")?;
        if time::parse(text) > Some(now + 1000) { Ok(text.to_owned()) } else { Err(list.to_string()) }
    })
    .await
}

#[test]
fn an_archive_in_the_first_format_is_read() {
    run(async {
        let url = xtask::root().join("tests/data/archive").display().to_string();
        let archive = TestArchive { url, ..TestArchive::in_directory() };
        archive.check(0, "backup verify ARCHIVE", "intact").await;
        for (target, keys) in [("--to-revision=3", "a\n\nb\n\n"), ("-w=simple", "b\n\nleased\n\n")] {
            archive.check(0, &format!("backup extract ARCHIVE ./{target} {target}"), "Extracted 2 keys").await;
            assert_eq!(archive.check(0, &format!("get  --prefix --keys-only --snapshot=./{target}"), "").await, keys);
        }
    });
}

#[test]
fn the_cluster_shows_the_lag_of_a_backup_until_it_is_forgotten() {
    run(async {
        let (archive, mut cluster, port) = (TestArchive::in_directory(), Cluster::start(1).await, free_port());
        let (status, last) = (format!("status {}", endpoints(&cluster)), put(&cluster.client(0), "k", "v").await);
        let backup = archive.start(&cluster, &format!("--listen-metrics-urls=http://127.0.0.1:{port}"));
        backup.prints(RESTORABLE).await;
        assert_eq!(http::get(port, "/readyz").expect("a response").0, 200);
        let (_, scraped) = http::get(port, "/metrics").expect("a response");
        let seconds = scraped.lines().find_map(|line| line.strip_prefix("sinew_backup_restorable_timestamp_seconds "));
        assert!(seconds.expect("a metric").parse::<u64>().expect("a number").abs_diff(time::now_ms() / 1000) < 120);
        stop(backup).await;

        cluster.kill(0);
        cluster.restart(0);
        cluster.wait_ready().await;
        let (client, line) = (cluster.client(0), format!("Backups         {}: restorable up to revision", archive.url));
        assert!(archive.check(0, &status, &line).await.contains("Trouble         none"));
        let found = client.get("k").await.expect("a get");
        assert!(has_partitions() || revision(found.header.as_ref()) == last, "a report used a revision");

        client.report_progress(&archive.url, 600_000).await;
        archive.check(0, &status, &format!("Trouble         the backup to {} lacks the changes", archive.url)).await;
        archive.check(0, &format!("{status} -w json"), r#""backups":[{"archive":"#).await;
        assert!(metrics(&cluster, 0).await.values("sinew_backup_lag_seconds", &archive.url)[0] >= 600.0);
        let forget = format!("backup forget ARCHIVE/ {}", endpoints(&cluster));
        archive.check(0, &forget, "is forgotten").await;
        archive.check(1, &forget, "there is no backup").await;
        assert!(!archive.check(0, &status, "Trouble         none").await.contains("Backups"));
    });
}

#[test]
fn the_retention_deletes_only_old_objects_of_its_own_and_only_for_an_intact_snapshot() {
    run(async {
        let (archive, cluster) = (TestArchive::in_directory(), Cluster::start(1).await);
        let write_until = async |what, condition: &dyn Fn() -> bool| {
            eventually(what, || async {
                put(&cluster.client(0), "k", "v").await;
                condition().ok_or_else(String::new)
            })
            .await;
        };
        let backup = archive.start(&cluster, "--snapshot-every=1s --retention=0");
        backup.prints(RESTORABLE).await;
        write_until("three snapshots", &|| archive.objects("snapshots").len() >= 3).await;
        stop(backup).await;
        let (snapshots, first_segment) = (archive.objects("snapshots"), archive.objects("changes").remove(0));
        assert!(first_segment.ends_with("000000000001"));
        let foreign = first_segment.with_file_name("0");
        fs::write(&foreign, "not a segment").expect("a file");

        snapshots[1..].iter().for_each(|path| fs::write(path, "damaged").expect("a file"));
        archive.check(1, "backup prune ARCHIVE --retention=1ms --force", "is damaged").await;
        assert_eq!(archive.objects("snapshots"), snapshots);

        let backup = archive.start(&cluster, "--snapshot-every=1s --retention=100ms");
        write_until("a deletion", &|| backup.output().contains("deleted the objects")).await;
        let last = put(&cluster.client(0), "k", "last").await;
        stop(backup).await;
        assert_eq!([&snapshots[0], &first_segment, &foreign].map(|path| path.exists()), [false, false, true]);
        archive.check(0, "backup verify ARCHIVE", "intact").await;
        assert_eq!(archive.compare(&cluster, last).await, Ok(()));
        archive.check(1, "backup extract ARCHIVE old.snap --to-revision=2", "Restorable are:").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_deleted_prefix_is_reverted_from_the_archive_and_the_cluster_is_restored_from_it() {
        run(async {
            let (archive, mut cluster) =
                (TestArchive::in_directory(), Cluster::start_with(1, &["--bcrypt-cost", "4"]).await);
            let (client, to_cluster) = (cluster.client(0), endpoints(&cluster));
            put(&client, "app/a", "before the snapshot").await;
            let backup = archive.start(&cluster, "");
            backup.prints(RESTORABLE).await;
            put(&client, "app/b", "after the snapshot").await;
            let lease = client.grant(600).await.expect("a lease");
            client.put_leased("lock", lease).await;
            let mut admin = Admin::new(client.channel());
            admin.add_user("alice", None).await;
            backup.prints("users or roles have changed").await;
            let good = recorded_time(&archive, &cluster).await;

            archive.check(0, &format!("del --prefix app/ {to_cluster}"), "2").await;
            let last = put(&client, "app/c", "after the mistake").await;
            archive.reaches(last).await;
            assert_eq!(archive.compare(&cluster, last).await, Ok(()));
            compact(&client, last).await;
            let revert = format!("revert --prefix app/ --yes {to_cluster}");
            archive.check(1, &format!("{revert} --to-revision={}", last - 2), "use --archive").await;
            archive.check(2, &format!("{revert} --to-time=10m"), "needs --archive").await;
            archive
                .check(0, &format!("{revert} --archive=ARCHIVE --to-time={good}"), "recreate 2, change 0, delete 1")
                .await;
            archive.check(0, &format!("get app/b {to_cluster}"), "after the snapshot").await;

            // A stop stores everything that was acknowledged, but the users only once they have been polled.
            let newest = put(&client, "app/d", "last").await;
            eventually("the users are stored", || async {
                let has_users = |path: &std::path::PathBuf| {
                    let sequence = path.file_name()?.to_str()?.parse().ok()?;
                    archive::Encoded(fs::read(path).ok()?.into()).decode(sequence).ok()?.segment.users
                };
                archive.objects("changes").iter().find_map(has_users).ok_or_else(|| backup.output())
            })
            .await;
            stop(backup).await;
            archive.check(0, "backup verify ARCHIVE", "Every object was read, and is intact.").await;
            let objects = [archive.objects("changes"), archive.objects("snapshots")].concat();
            assert!(objects.iter().all(|path| path.metadata().expect("an object").permissions().mode() & 0o077 == 0));
            archive
                .check(0, "backup extract ARCHIVE latest.snap", &format!("The state is revision {newest}, from"))
                .await;
            archive.check(2, "backup extract ARCHIVE latest.snap", "already exists").await;
            archive.check(0, &format!("backup extract ARCHIVE good.snap --to-time={good}"), "Extracted 4 keys").await;

            cluster.kill(0);
            fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("a data directory");
            let restore = restore_words("good.snap", &cluster.nodes[0]).join(" ");
            archive.check(0, &format!("{restore} --bump-revision=1"), "Restored").await;
            cluster.restart(0);
            cluster.wait_ready().await;
            let client = cluster.client(0);
            assert!(put(&client, "app/e", "new").await > newest, "a revision of the old cluster is used again");
            assert_eq!(client.get("app/d").await.expect("a get").count, 0);
            assert_eq!(client.keep_alive(lease).await.expect("a renewal"), 600);
            admin = Admin::new(client.channel());
            admin.enable().await;
            sign_in(client.channel(), "alice").await.expect("the password is restored");

            // With the same members it has the same ID, but another history.
            archive.check(1, &format!("backup run ARCHIVE {to_cluster}"), "add --user root").await;
            stop(archive.start(&cluster, "--user=root:root --adopt")).await;
            archive.check(0, "backup list ARCHIVE", "adopted the archive").await;
        });
    }
}
