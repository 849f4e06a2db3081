//! `sinew backup` on a bad day: gaps, wrong clusters, damaged objects, failing stores and invalid arguments.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::cli::Cli;
use crate::support::client::{compact, put};
use crate::support::cluster::Cluster;
use crate::support::environment::binary;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run, seed};

#[test]
fn a_damaged_snapshot_is_replaced_by_an_earlier_one() {
    run(async {
        let (archive, cluster) = (TestArchive::in_directory(), Cluster::start(1).await);
        let backup = archive.start(&cluster, "--snapshot-every=1s");
        backup.prints(RESTORABLE).await;
        put(&cluster.client(0), "k", "v").await;
        let is_second =
            || async { Some(()).filter(|()| archive.objects("snapshots").len() > 1).ok_or_else(String::new) };
        eventually("a second snapshot", is_second).await;
        stop(backup).await;
        let snapshots = archive.objects("snapshots");
        snapshots[1..].iter().for_each(|path| fs::write(path, "SINEWSN2").expect("a change"));
        archive.check(1, "backup verify ARCHIVE", ".snap.gz is damaged").await;
        let output = archive.check(0, "backup extract ARCHIVE a.snap", "Extracted 1 key").await;
        assert!(output.contains("Warning: snapshots/"), "{output}");
        fs::write(&snapshots[0], "").expect("a change");
        archive.check(1, "backup extract ARCHIVE b.snap", "every snapshot").await;
    });
}

#[test]
fn invalid_arguments_are_usage_errors_that_repeat_no_secret() {
    run(async {
        // The variables would keep the library on loopback if a check failed.
        let archive = TestArchive { url: "archive".to_owned(), ..TestArchive::in_bucket(free_port(), "s") };
        for (line, expected) in [
            ("backup extract ARCHIVE x --to-time=2027-01-31T09:58:00", "expected a time with an offset"),
            ("backup extract ARCHIVE x --to-time=1m --to-revision=2", "cannot be used with"),
            ("backup list gs://bucket", "s3://BUCKET/PREFIX or a directory"),
            ("backup list s3://id:hunter2@bucket/a", "takes no credentials"),
            ("migrate --from s3://id:hunter2@bucket/a", "takes no credentials"),
            ("migrate --from ./ARCHIVE --finish", "--finish --force"),
            ("backup run ARCHIVE/absent", "is not a directory"),
            ("backup run ARCHIVE --flush-every=2m", "between 100ms and 1m"),
            ("backup run ARCHIVE --listen-metrics-urls=2382", "is not like http://"),
        ] {
            assert!(!archive.check(2, line, expected).await.contains("hunter2"), "{line}");
        }
        archive.check(0, "backup list ARCHIVE", "Nothing is restorable.").await;
        archive.check(1, "backup verify ARCHIVE", "can restore nothing").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn an_outage_of_the_archive_loses_nothing_until_a_compaction_leaves_a_gap() {
        run(async {
            let (archive, cluster) = (TestArchive::in_directory(), Cluster::start(1).await);
            let (client, backup) = (cluster.client(0), archive.start(&cluster, ""));
            backup.prints(RESTORABLE).await;
            // Without the directory, the library would create it again.
            let [changes, aside] = ["changes", "aside"].map(|name| Path::new(&archive.url).join(name));
            archive.reaches(put(&client, "k", "before").await).await;
            backup.signal(Signal::STOP);
            fs::rename(&changes, &aside)
                .and_then(|()| fs::write(&changes, ""))
                .expect("a file in place of the directory");
            backup.signal(Signal::CONT);
            let during = put(&client, "k", "during").await;
            backup.prints("cannot store changes").await;
            backup.signal(Signal::STOP);
            fs::remove_file(&changes).and_then(|()| fs::rename(&aside, &changes)).expect("the directory");
            backup.signal(Signal::CONT);
            stop(backup).await;
            assert_eq!(archive.compare(&cluster, during).await, Ok(()));

            let lost = put(&client, "k", "lost").await;
            put(&client, "k", "compacted").await;
            compact(&client, put(&client, "k", "kept").await).await;
            let backup = archive.start(&cluster, "");
            backup.prints("the archive has a gap").await;
            backup.prints(RESTORABLE).await;
            let after = put(&client, "k", "after").await;
            stop(backup).await;
            archive.check(0, "backup verify ARCHIVE", "Gap: after revision").await;
            assert_eq!(archive.compare(&cluster, after).await, Ok(()));
            for target in [format!("revision={lost}"), "revision=4000000000".into(), "time=1h".into(), "time=0s".into()]
            {
                let refusal =
                    archive.check(1, &format!("backup extract ARCHIVE x --to-{target}"), "Restorable are:").await;
                assert_eq!(refusal.matches(", revisions ").count(), 2, "{refusal}");
            }
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_process_that_was_paused_for_longer_than_the_retention_continues_at_the_end() {
        run(async {
            let (archive, cluster) = (TestArchive::in_directory(), Cluster::start(1).await);
            let (client, paused) = (cluster.client(0), archive.start(&cluster, "--retention=1s"));
            paused.prints(RESTORABLE).await;
            paused.signal(Signal::STOP);
            let (stored, other) =
                (archive.objects("changes").len(), archive.start(&cluster, "--retention=1s --snapshot-every=1s"));
            eventually("the next segments of the paused process are deleted", || async {
                put(&client, "k", "meanwhile").await;
                let first = archive.objects("changes").first().and_then(|it| it.file_stem()?.to_str()?.parse().ok());
                if first > Some(stored + 3) { Ok(()) } else { Err(format!("{first:?}")) }
            })
            .await;
            stop(other).await;
            let first = archive.objects("changes").swap_remove(0);
            paused.signal(Signal::CONT);
            let last = put(&client, "k", "afterwards").await;
            stop(paused).await;
            assert_eq!(archive.compare(&cluster, last).await, Ok(()));
            // A request that was already on its way may have stored one segment.
            assert!(archive.objects("changes").iter().filter(|path| **path < first).count() <= 1);
        });
    }

    #[test]
    #[ignore = "slow"]
    fn another_or_a_reinstalled_cluster_is_refused_until_it_adopts_the_archive() {
        run(async {
            let (archive, mut cluster) =
                (TestArchive::in_directory(), Cluster::start_with(1, &["--partitions=1"]).await);
            let fill = async |cluster: &Cluster, value: &str| {
                for _ in 0..3 {
                    put(&cluster.client(0), "k", value).await;
                }
            };
            fill(&cluster, "original").await;
            // The last put, which would identify the cluster, is deleted.
            let backup = archive.start(&cluster, "");
            backup.prints(RESTORABLE).await;
            archive.reaches(put(&cluster.client(0), "lock", "").await).await;
            cluster.succeeds(0, &["del", "lock"]).await;
            stop(backup).await;
            let objects = || [archive.objects("changes"), archive.objects("snapshots")].concat();
            let (before, other) = (objects(), Cluster::start(1).await);
            let line =
                |cluster| format!("backup run ARCHIVE --retention=100ms --snapshot-every=1s {}", endpoints(cluster));
            archive.check(2, &line(&other), "it is of cluster").await;

            cluster.kill(0);
            fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("a data directory");
            cluster.restart(0);
            cluster.wait_ready().await;
            archive.check(2, &line(&cluster), "it reaches revision 6, and this cluster only 1").await;
            fill(&cluster, "reinstalled").await;
            fill(&cluster, "reinstalled").await;
            archive.check(2, &line(&cluster), "a key of this cluster differs").await;
            assert_eq!(objects(), before);

            stop(archive.start(&other, "--adopt")).await;
            stop(archive.start(&other, "")).await;
            archive.check(0, "backup list ARCHIVE", "adopted the archive").await;
            archive.check(0, "backup extract ARCHIVE new.snap", "Extracted 0 keys").await;
            archive.check(0, "backup extract ARCHIVE old.snap --to-revision=4", "Extracted 1 key").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn damage_is_named_with_the_last_restorable_point_and_never_skipped() {
        run(async {
            let (archive, cluster) = (TestArchive::in_directory(), Cluster::start_with(1, &["--partitions=1"]).await);
            let (client, backup) = (cluster.client(0), archive.start(&cluster, ""));
            backup.prints(RESTORABLE).await;
            for number in 0..4 {
                archive.reaches(put(&client, &format!("key/{number}"), vec![7; 300_000]).await).await;
            }
            stop(backup).await;
            let has_key = |path: &&std::path::PathBuf| path.metadata().expect("a segment").len() > 600;
            let segment = archive.objects("changes").iter().filter(has_key).nth(1).expect("that of revision 3").clone();
            let (whole, name) =
                (fs::read(&segment).expect("a segment"), segment.strip_prefix(&archive.url).expect("a name"));
            let altered = [&whole[..100], &[whole[100] ^ 1], &whole[101..]].concat();
            for damaged in [None, Some(&whole[..whole.len() - 1]), Some(&altered[..])] {
                damaged
                    .map_or_else(|| fs::remove_file(&segment), |bytes| fs::write(&segment, bytes))
                    .expect("a change");
                let name = name.display().to_string();
                let report = archive.check(1, "backup verify ARCHIVE -w json", &name).await;
                assert!(report.contains(r#""to":{"revision":2,"#), "{report}");
                for target in ["", " --to-revision=5"] {
                    let refusal = archive.check(1, &format!("backup extract ARCHIVE x{target}"), &name).await;
                    assert!(
                        refusal.contains("revisions 1 to 2") || refusal.contains("before it is revision 2"),
                        "{refusal}"
                    );
                }
                assert_eq!(archive.compare(&cluster, 2).await, Ok(()));
            }

            // A full disk leaves nothing behind.
            fs::write(&segment, whole).expect("a segment");
            let ended = Cli::program("sh")
                .args(["-c", r#"trap '' XFSZ; ulimit -f 100; exec "$0" backup extract "$1" x"#])
                .arg(binary())
                .arg(&archive.url)
                .current_dir(archive.folder.path())
                .run();
            assert!(ended.status.code() == Some(1) && ended.output.contains("too large"), "{}", ended.output);
            assert_eq!(fs::read_dir(archive.folder.path()).expect("a directory").count(), 1);

            // A running backup replaces a lost segment by a snapshot, and continues after a damaged one with a gap.
            fs::remove_file(&segment).expect("a segment");
            stop(archive.start(&cluster, "")).await;
            assert_eq!(archive.compare(&cluster, 5).await, Ok(()));
            fs::write(archive.objects("changes").last().expect("a segment"), "").expect("a change");
            stop(archive.start(&cluster, "")).await;
            archive.check(0, "backup extract ARCHIVE latest.snap", "Extracted 4 keys").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_snapshot_is_compressed_and_any_damage_to_it_is_detected() {
        run(async {
            let (archive, cluster, mut prng) = (TestArchive::in_directory(), Cluster::start(1).await, seed(65));
            let (client, mut bytes, mut last) = (cluster.client(0), 0, 0);
            for number in 0..200 {
                let half = 500 + prng.below(3_500) as usize;
                let text = br#"{"apiVersion":"v1","kind":"Pod","metadata":{"namespace":"default"},"spec":{}}"#;
                let random = (0..half).map(|_| prng.below(256) as u8);
                let value: Vec<u8> = text.iter().copied().cycle().take(half).chain(random).collect();
                bytes += value.len();
                last = put(&client, &format!("/registry/pods/{number}"), value).await;
            }
            stop(archive.start(&cluster, "")).await;
            let path = archive.objects("snapshots").swap_remove(0);
            let whole = fs::read(&path).expect("a snapshot");
            assert!(whole.len() * 100 <= bytes * 65, "{} bytes for values of {bytes}", whole.len());
            assert_eq!(archive.compare(&cluster, last).await, Ok(()));
            archive.check(0, &format!("snapshot restore {} --data-dir restored", path.display()), "Restored").await;

            let altered = |at: usize| [&whole[..at], &[!whole[at]], &whole[at + 1..]].concat();
            let (middle, end) = (whole.len() / 2, whole.len() - 1);
            let truncated = [middle, end].map(|at| whole[..at].to_vec());
            for damaged in
                [0, middle, end].map(altered).into_iter().chain(truncated).chain([[&whole, &[0][..]].concat()])
            {
                fs::write(&path, damaged).expect("a change");
                archive.check(1, "backup verify ARCHIVE", ".snap.gz is damaged").await;
            }
        });
    }
}
