//! What `sinew backup` deletes, and what it never does: after restores and reinstallations, with wrong clocks and
//! mistyped flags, and in a full archive.

use std::fs;
use std::path::{Path, PathBuf};

use archive::{Archive, Location, SnapshotName};
use test_machine::SmallDisk;

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::client::{compact, put};
use crate::support::cluster::Cluster;
use crate::support::commands::status_shows;
use crate::support::history_id::replace_data;
use crate::support::http;
use crate::support::metrics::metrics;
use crate::support::ports::free_port;
use crate::support::scenario::{eventually, run, skip_for_lack_of};

const DAY_MS: i64 = 24 * 60 * 60 * 1000;
const DELETED: &str = "deleted the objects";

/// A cluster with one key, and its archive with at least three snapshots.
struct Site {
    archive: TestArchive,
    cluster: Cluster,
}

impl Site {
    async fn new(flags: &str) -> Self {
        Self::with(TestArchive::in_directory(), flags).await
    }

    async fn with(archive: TestArchive, flags: &str) -> Self {
        let site = Self { archive, cluster: Cluster::start_with(1, &["--partitions=1"]).await };
        put(&site.cluster.client(0), "order", "1").await;
        site.back_up(3, flags).await;
        site
    }

    /// Runs the backup until it has stored some snapshots, and so has applied the retention too. Returns its log.
    async fn back_up(&self, snapshots: usize, flags: &str) -> String {
        let backup = self.archive.start(&self.cluster, &format!("--snapshot-every=1s {flags}"));
        for count in 1..=snapshots {
            backup.prints_times(count, "stored a snapshot").await;
            put(&self.cluster.client(0), "order", "2").await;
        }
        let log = backup.output();
        stop(backup).await;
        log
    }

    /// Moves the first, the second and the remaining snapshots by these numbers of days, each with the changes after
    /// it. Without `keeps_policy`, the archive is then as release 0.4 wrote it. Returns the oldest snapshot.
    async fn redate(&self, days: [i64; 3], keeps_policy: bool) -> PathBuf {
        let root = Path::new(&self.archive.url);
        let archive = Archive::open(Location::Directory(root.into())).expect("an archive");
        let catalog = archive.list().await.expect("a listing");
        let moved = |unix_ms: u64| {
            let later = catalog.snapshots.iter().skip(1).filter(|snapshot| snapshot.unix_ms <= unix_ms).count();
            unix_ms.saturating_add_signed(days[later.min(2)] * DAY_MS)
        };
        for name in &catalog.snapshots {
            let renamed = SnapshotName { unix_ms: moved(name.unix_ms), ..*name };
            fs::rename(root.join(name.to_string()), root.join(renamed.to_string())).expect("a snapshot");
        }
        let mut digest = Default::default();
        for (sequence, path) in catalog.segments.iter().zip(self.archive.objects("changes")) {
            let mut segment = archive.segment(*sequence).await.expect("a segment").segment;
            segment.marks.iter_mut().for_each(|mark| mark.unix_ms = moved(mark.unix_ms));
            segment.previous_digest = digest;
            if !keeps_policy {
                (segment.policy, segment.settings) = (None, None);
            }
            let encoded = segment.encode_object().expect("a small segment");
            digest = encoded.digest();
            fs::write(path, encoded.0).expect("a segment");
        }
        self.archive.objects("snapshots").remove(0)
    }

    /// Replaces the cluster by one with the same ID: restored from a file, or else empty and then compacted.
    async fn replace(&mut self, snapshot: Option<&str>) {
        let file = snapshot.map(|name| self.archive.folder.path().join(name).display().to_string());
        replace_data(&mut self.cluster, file.as_deref()).await;
        if snapshot.is_none() {
            let client = self.cluster.client(0);
            while put(&client, "heartbeat", "").await < 20 {}
            compact(&client, 20).await;
        }
    }

    /// Checks that the backup is refused, and returns the flag that it suggests.
    async fn is_refused(&self, flags: &str) -> String {
        let backup = self.archive.start(&self.cluster, flags);
        eventually("a decision", || async {
            let log = backup.output();
            assert!(!log.contains(RESTORABLE), "{log}");
            log.contains("is the backup of another cluster").ok_or(log)
        })
        .await;
        let ended = backup.ended().await;
        assert_eq!(ended.status.code(), Some(2), "{}", ended.output);
        ended.output.split([' ', '.']).find(|word| word.starts_with("--adopt")).expect("advice").to_owned()
    }
}

#[test]
fn a_reinstalled_cluster_is_refused_even_after_a_compaction() {
    run(async {
        let mut site = Site::new("").await;
        let objects = site.archive.objects("snapshots");
        site.replace(None).await;
        site.is_refused("--retention=1s --snapshot-every=1s").await;
        status_shows(&site.cluster, "has stopped").await;
        assert_eq!(site.archive.objects("snapshots"), objects);
    });
}

#[test]
fn a_process_with_a_wrong_clock_deletes_nothing_and_records_the_right_times() {
    let Some(library) = crate::support::environment::faketime_library() else {
        return skip_for_lack_of("faketime");
    };
    run(async {
        let mut site = Site::new("").await;
        let oldest = site.redate([-6, -5, -1], true).await;
        site.archive.variables = vec![
            ("LD_PRELOAD", library),
            ("FAKETIME", "+3d".to_owned()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ];
        site.back_up(2, "").await;
        assert!(oldest.exists());
        site.archive.check(0, "backup prune ARCHIVE", "Nothing has expired.").await;
        site.archive.variables.clear();
        status_shows(&site.cluster, "ahead of the cluster's").await;
        assert!(!site.back_up(1, "").await.contains("gap"));
        status_shows(&site.cluster, "Trouble         none").await;
    });
}

#[test]
fn a_date_in_the_future_does_not_stop_the_retention() {
    run(async {
        let site = Site::new("").await;
        site.redate([0, 365, 365], true).await;
        let future = site.archive.objects("snapshots").pop().expect("a snapshot");
        let backup = site.archive.start(&site.cluster, "--retention=100ms --snapshot-every=1s");
        eventually("a deletion", || async { if future.exists() { Err(backup.output()) } else { Ok(()) } }).await;
        status_shows(&site.cluster, "Trouble         none").await;
    });
}

#[test]
fn a_mistyped_retention_is_ignored_and_prune_deletes_only_what_it_announces() {
    run(async {
        let site = Site::new("").await;
        site.redate([-3, -2, -1], true).await;
        let backup = site.archive.start(&site.cluster, "--retention=1m");
        backup.prints("It is ignored").await;
        backup.prints("stored a snapshot").await;
        stop(backup).await;
        let (archive, snapshots) = (&site.archive, site.archive.objects("snapshots"));
        archive.check(0, "backup prune ARCHIVE", "Nothing has expired.").await;
        archive.check(1, "backup prune ARCHIVE --retention=1ms", "typing error").await;
        archive.check(0, "backup prune ARCHIVE --retention=36h --dry-run", "Would delete 1 snapshot and").await;
        assert_eq!(archive.objects("snapshots"), snapshots);
        archive.check(0, "backup prune ARCHIVE --retention=36h -w json", r#""snapshots":1"#).await;
        assert_eq!(archive.objects("snapshots"), snapshots[1..]);
        archive.check(0, "backup prune ARCHIVE --retention=1ms --force", "Deleted").await;
        archive.check(0, "backup verify ARCHIVE", "The retention is 7 days.").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn the_archive_remembers_its_retention_and_adopting_deletes_nothing() {
        run(async {
            let mut site = Site::new("--retention=720h").await;
            let oldest = site.redate([-9, -8, -2], true).await;
            let log = site.back_up(2, "").await;
            assert!(oldest.exists() && log.contains("the retention is 30 days"), "{log}");

            site.replace(None).await;
            site.back_up(2, "--adopt --retention=7d").await;
            site.archive.check(0, "backup list ARCHIVE", "The retention is 7 days, but nothing is deleted until").await;
            for line in ["backup prune ARCHIVE", "backup prune ARCHIVE --retention=6d12h"] {
                site.archive.check(1, line, "adopted recently").await;
            }
            site.archive.check(0, "backup extract ARCHIVE old.snap --to-revision=2", "Extracted 1 key").await;
            assert!(oldest.exists());

            // A shorter retention ends the pause. These dates could also come from jumps of all clocks, so only the
            // operator's command deletes by them.
            site.back_up(2, "--retention=6d12h").await;
            assert!(oldest.exists());
            site.archive.check(0, "backup prune ARCHIVE", "Deleted 1 snapshot").await;
            assert!(!oldest.exists());
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_restored_cluster_must_adopt_the_archive_and_a_history_id_does_so_only_once() {
        run(async {
            let mut site = Site::new("").await;
            site.archive.check(0, "backup extract ARCHIVE latest.snap", "Extracted 1 key").await;
            site.replace(Some("latest.snap")).await;
            let adopt = site.is_refused("").await;
            status_shows(&site.cluster, &adopt).await;
            site.back_up(1, &adopt).await;
            status_shows(&site.cluster, "Trouble         none").await;
            assert!(!site.back_up(1, &adopt).await.contains("gap"));

            // The flag is left in the configuration, and another cluster takes over while this one keeps running.
            let restored = std::mem::replace(&mut site.cluster, Cluster::start_with(1, &["--partitions=1"]).await);
            site.back_up(1, &site.is_refused(&adopt).await).await;
            site.cluster = restored;
            assert_eq!(site.is_refused(&adopt).await, "--adopt");
            let other_id = format!("backup run ARCHIVE --adopt=0123456789abcdef {}", endpoints(&site.cluster));
            site.archive.check(2, &other_id, "the given 0123456789abcdef is not this cluster's history ID").await;
            site.archive.check(2, "backup run ARCHIVE --adopt=yes", "16 hexadecimal digits").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn an_archive_of_release_0_4_keeps_its_span_and_everything_if_continuity_is_unproven() {
        run(async {
            let mut site = Site::new("--retention=720h").await;
            let oldest = site.redate([-9, -8, -2], false).await;
            let log = site.back_up(2, "").await;
            assert!(oldest.exists() && !log.contains("gap"), "{log}");
            site.archive
                .check(0, "backup list ARCHIVE", "The retention is 217h0m0s (until --retention sets one).")
                .await;

            site.redate([0; 3], false).await;
            site.replace(None).await;
            site.back_up(2, "--retention=100ms").await;
            status_shows(&site.cluster, "could not prove that the earlier backups are its own").await;
            assert!(oldest.exists());
            site.archive.start(&site.cluster, "--adopt --snapshot-every=1s").prints(DELETED).await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_full_archive_is_pruned_and_continues() {
        run(async {
            let archive = TestArchive::in_directory();
            let Some(disk) = SmallDisk::with_size(Path::new(&archive.url), "1m") else { return };
            let site = Site::with(archive, "").await;
            site.back_up(3, "").await;
            disk.fill();
            site.archive.check(1, &format!("backup run ARCHIVE {}", endpoints(&site.cluster)), "No space left").await;
            site.back_up(1, "--retention=100ms").await;
            site.archive.check(0, "backup verify ARCHIVE", "intact").await;
        });
    }

    #[test]
    #[ignore = "slow"]
    fn snapshots_that_keep_failing_are_trouble_and_do_not_stop_the_retention() {
        run(async {
            let (mut site, port) = (Site::new("").await, free_port());
            let temporary = site.archive.folder.path().join("small");
            let Some(disk) = SmallDisk::with_size(&temporary, "1m") else { return };
            let ballast = disk.fill();
            site.archive.variables.push(("TMPDIR", temporary.display().to_string()));
            let flags = format!("--snapshot-every=1s --retention=1s --listen-metrics-urls=http://127.0.0.1:{port}");
            let backup = site.archive.start(&site.cluster, &flags);
            status_shows(&site.cluster, "cannot store a snapshot").await;
            backup.prints(DELETED).await;
            assert_eq!(metrics(&site.cluster, 0).await.sum("sinew_backup_failing"), 1.0);
            eventually("the metric of the process", || async {
                let (_, scraped) = http::get(port, "/metrics").expect("a response");
                scraped.contains("\nsinew_backup_failing_duties 1\n").ok_or(scraped)
            })
            .await;
            fs::remove_file(ballast).expect("a file");
            status_shows(&site.cluster, "Trouble         none").await;
        });
    }
}
