//! A member whose wall clock jumps while it runs.

use std::path::Path;

use crate::support::cluster::Cluster;
use crate::support::contention::wait_for_count;
use crate::support::environment::faketime_library;
use crate::support::jobs::{done, job, start, wait_for_key};
use crate::support::scenario::{eventually, run, skip_for_lack_of};

/// The first attempt sets the member's clock back by an hour, the second forward by two, and the third succeeds.
const TASK: &str = r#"
    case $(cat "$0") in +0) next=-1h ;; -1h) next=+1h ;; *) exit 0 ;; esac
    echo $next > "$0.new"; mv "$0.new" "$0"; exit 1
"#;

/// Sets how far the clock that follows this file is ahead.
fn set_offset(file: &Path, offset: &str) {
    let new = file.with_extension("new");
    std::fs::write(&new, format!("{offset}\n")).expect("an offset");
    std::fs::rename(new, file).expect("a rename");
}

/// Starts a cluster in which the first member's clock follows the file `offset`.
async fn start_cluster(size: usize, library: &str, offset: &Path) -> Cluster {
    let mut cluster = Cluster::prepare(size, &[]);
    let library = format!("LD_PRELOAD={library}");
    let file = format!("FAKETIME_TIMESTAMP_FILE={}", offset.display());
    let wrapper = ["env", &library, &file, "FAKETIME_NO_CACHE=1", "FAKETIME_DONT_FAKE_MONOTONIC=1"];
    cluster.nodes[0].wrapper = wrapper.map(str::to_owned).into();
    for at in 0..size {
        cluster.restart(at);
    }
    cluster.wait_ready().await;
    cluster.succeeds(0, &["put", "task/1", ""]).await;
    cluster
}

#[test]
fn a_member_with_a_fast_clock_stores_the_time_of_a_retry_by_the_agreed_clock() {
    let Some(library) = faketime_library() else { return skip_for_lack_of("faketime") };
    run(async {
        let directory = tempfile::tempdir().expect("a directory");
        let offset = directory.path().join("offset");
        set_offset(&offset, "+3h");
        let cluster = start_cluster(3, &library, &offset).await;
        done(&cluster, &["submit", "j", "--from-keys", "task/", "--pause", "1h"]);
        let worker = job(&cluster, &["work", "j", "--", "false"]);
        let _worker = start(worker.env("SINEW_ENDPOINTS", cluster.nodes[0].endpoint()));
        let key = wait_for_key(&cluster.client(1), "sinew-jobs/@task%2F/j/w/", "errors").await;
        let retry_ms: u128 = key.rsplit('/').nth(1).and_then(|time| time.parse().ok()).expect("a time");
        let now_ms = std::time::UNIX_EPOCH.elapsed().expect("a clock").as_millis();
        assert!(retry_ms < now_ms + 2 * 3_600_000, "{key} at {now_ms}");
    });
}

#[test]
fn a_clock_that_was_a_year_ahead_neither_removes_a_job_nor_silences_a_schedule() {
    let Some(library) = faketime_library() else { return skip_for_lack_of("faketime") };
    run(async {
        let directory = tempfile::tempdir().expect("a directory");
        let offset = directory.path().join("offset");
        set_offset(&offset, "+0");
        let cluster = start_cluster(1, &library, &offset).await;
        let client = cluster.client(0);
        done(&cluster, &["schedule", "s", "--cron", "@monthly", "--from-keys", "task/", "--overlap", "allow"]);
        done(&cluster, &["submit", "j", "--from-keys", "task/"]);
        done(&cluster, &["work", "j", "--", "echo", "kept"]);
        let last = "sinew-jobs/-/cron/s/last";
        eventually("the schedule has begun", || async {
            let found = client.get(last).await.expect("a read").kvs.remove(0);
            if found.version > 1 { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;

        set_offset(&offset, "+365d");
        let early = wait_for_key(&client, "sinew-jobs/-/job/s-", "\"open\"").await;
        assert_eq!(done(&cluster, &["result", "j"]), "kept\n");
        set_offset(&offset, "+0");
        wait_for_key(&client, last, "early").await;
        set_offset(&offset, "+32d");
        wait_for_count(&client, "sinew-jobs/-/job/s-", 2).await;
        assert!(wait_for_key(&client, "sinew-jobs/-/job/s-", "").await < early);
    });
}

#[test]
fn tasks_are_retried_when_the_clock_jumps_by_an_hour_in_both_directions() {
    let Some(library) = faketime_library() else { return skip_for_lack_of("faketime") };
    run(async {
        let directory = tempfile::tempdir().expect("a directory");
        let offset = directory.path().join("offset").display().to_string();
        std::fs::write(&offset, "+0\n").expect("an offset");
        let cluster = start_cluster(1, &library, Path::new(&offset)).await;
        done(&cluster, &["submit", "j", "--from-keys", "task/", "--pause", "100ms", "--tries", "3"]);
        start(job(&cluster, &["work", "j", "--", "sh", "-c", TASK, &offset])).succeeds().await;
        assert_eq!(std::fs::read_to_string(&offset).expect("the offset"), "+1h\n");
        assert_eq!(done(&cluster, &["result", "j", "--failed"]), "");
    });
}
