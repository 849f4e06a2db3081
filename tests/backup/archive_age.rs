//! What `sinew backup run` and a standby list and transfer, in a bucket with the objects of a year.

use std::fs;
use std::path::Path;

use archive::{Archive, Location, SnapshotName};

use crate::support::archive::{RESTORABLE, TestArchive, endpoints, stop};
use crate::support::background::Background;
use crate::support::bucket::{ALWAYS, Bucket, Fault, Filter};
use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::commands::status_shows;
use crate::support::metrics::metrics;
use crate::support::migrate::{standby_of, start_follower, write_and_await};
use crate::support::scenario::{eventually, run};

/// With the default flags, these snapshots span a little more than a year.
const SNAPSHOTS: u64 = 1470;
const SNAPSHOT_INTERVAL_MS: u64 = 6 * 60 * 60 * 1000;
const SEGMENTS_PER_SNAPSHOT: u64 = 2160;
const DENIED: Fault = Fault::Reject(403, "AccessDenied");
const DELETION: Filter = |request| request.is("DELETE", "");
const NEW_UPLOAD: Filter = |request| request.is("POST", "?uploads");
const FURTHER_SEGMENT_PAGE: Filter = |request| request.is("GET", "changes%2F") && request.is("GET", "continuation");

/// A cluster, and a bucket in which its backup has run for a year.
async fn after_a_year(segments_per_snapshot: u64) -> (Cluster, Bucket) {
    let cluster = Cluster::start_with(1, &["--partitions=1"]).await;
    let recent = TestArchive::in_directory();
    stop(recent.start(&cluster, "--retention=0")).await;
    let root = Path::new(&recent.url);
    let archive = Archive::open(Location::Directory(root.into())).expect("an archive");
    let catalog = archive.list().await.expect("a listing");
    let bucket = Bucket::in_memory();
    let earlier = SNAPSHOTS * segments_per_snapshot;
    bucket.list_old_segments(1..earlier + 1);
    let mut digest = Default::default();
    for sequence in &catalog.segments {
        let mut segment = archive.segment(*sequence).await.expect("a segment").segment;
        segment.sequence += earlier;
        segment.previous_digest = digest;
        let encoded = segment.encode_object().expect("a small segment");
        digest = encoded.digest();
        bucket.insert(&format!("changes/{:012}", segment.sequence), encoded.0.to_vec());
    }
    let newest = *catalog.snapshots.last().expect("a snapshot");
    let contents = fs::read(root.join(newest.to_string())).expect("a snapshot");
    for age in 0..=SNAPSHOTS {
        let sequence = newest.sequence + earlier - age * segments_per_snapshot;
        let name = SnapshotName { sequence, unix_ms: newest.unix_ms - age * SNAPSHOT_INTERVAL_MS, ..newest };
        bucket.insert(&name.to_string(), contents.clone());
    }
    (cluster, bucket)
}

/// Waits for some output, before which no listing of segments may need a second page.
async fn prints_after_short_listings(bucket: &Bucket, process: &Background, expected: &str) {
    eventually(expected, || async {
        let output = process.output();
        assert_eq!(bucket.count(FURTHER_SEGMENT_PAGE), 0, "old segments are listed: {output}");
        if output.contains(expected) { Ok(()) } else { Err(output) }
    })
    .await;
}

#[test]
fn neither_a_backup_nor_a_standby_lists_the_segments_of_a_year() {
    run(async {
        let (cluster, bucket) = after_a_year(SEGMENTS_PER_SNAPSHOT).await;
        let archive = bucket.archive();
        put(&cluster.client(0), "before", "v").await;
        let backup = archive.start(&cluster, "");
        prints_after_short_listings(&bucket, &backup, RESTORABLE).await;
        stop(backup).await;
        assert_eq!(bucket.count(NEW_UPLOAD), 0, "a restart makes no snapshot due");

        let standby = standby_of(&cluster, 1, &["--partitions=1"]).await;
        let variables: Vec<_> = archive.variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let follower = start_follower(&format!("migrate --from {} {}", archive.url, endpoints(&standby)), &variables);
        prints_after_short_listings(&bucket, &follower, "Caught up").await;

        // With this retention, the number of each segment is confirmed first, as it is after an outage.
        bucket.inject(ALWAYS, DENIED, DELETION);
        let backup = archive.start(&cluster, "--retention=100ms --snapshot-every=1s");
        prints_after_short_listings(&bucket, &backup, "cannot apply the retention").await;
        write_and_await(&cluster.client(0), &standby.client(0), "after").await;
        prints_after_short_listings(&bucket, &backup, "stored a snapshot").await;
    });
}

#[test]
fn a_refused_upload_is_repeated_with_the_same_snapshot() {
    run(async {
        let cluster = Cluster::start_with(1, &["--partitions=1"]).await;
        let bucket = Bucket::in_memory();
        bucket.inject(1, DENIED, NEW_UPLOAD);
        let archive = bucket.archive();
        stop(archive.start(&cluster, "")).await;
        // The name contains the time of the download.
        let uploads = bucket.targets(NEW_UPLOAD);
        assert_eq!(uploads[0], uploads[1]);
        archive.check(0, "backup verify ARCHIVE", "intact").await;
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_refused_deletion_is_trouble_and_its_retries_verify_no_snapshot_again() {
        run(async {
            let (cluster, bucket) = after_a_year(2).await;
            let archive = bucket.archive();
            // The snapshots are deleted, so the retries must find the remaining segments without them.
            bucket.inject(ALWAYS, DENIED, |request| request.is("DELETE", "/changes/"));
            let backup = archive.start(&cluster, "--retention=365d");
            status_shows(&cluster, "cannot apply the retention").await;
            assert_eq!(metrics(&cluster, 0).await.sum("sinew_backup_failing"), 1.0);
            assert_eq!(bucket.count(|request| request.is("GET", "/snapshots/")), 1);
            stop(backup).await;

            bucket.heal();
            let backup = archive.start(&cluster, "");
            prints_after_short_listings(&bucket, &backup, "deleted the objects").await;
            status_shows(&cluster, "Trouble         none").await;
        });
    }
}
