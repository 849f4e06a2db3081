//! Periodic snapshots of a cluster that loses its data or its leader.

use std::fs;
use std::path::Path;

use api::etcdserverpb::{SnapshotResponse, StatusResponse};
use fake_server::Reply;
use prost::Message as _;
use rustix::process::Signal;

use crate::support::cli::Cli;
use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::commands::{done, done_at};
use crate::support::history_id::{history_id, replace_data};
use crate::support::members::wait_until_leaderless;
use crate::support::scenario::{eventually, run};

const SAVED: &str = "saved a snapshot";
const FAILED: &str = "no snapshot was saved";

fn command(directory: &Path, endpoint: &str) -> Cli {
    Cli::new(["snapshot", "save", "--every=1s", "--keep=1", "--endpoints", endpoint]).arg(directory)
}

/// The names of the snapshots, oldest first.
fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry"));
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().display().to_string()).collect();
    names.retain(|name| Path::new(name).extension().is_some_and(|extension| extension == "snap"));
    names.sort();
    names
}

#[test]
fn the_snapshots_of_an_empty_cluster_do_not_replace_those_of_the_lost_one() {
    run(async {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut cluster = Cluster::start(1).await;
        put(&cluster.client(0), "k", "precious").await;
        let old_history = history_id(&cluster.client(0)).await;
        let mut series = command(directory.path(), &cluster.nodes[0].endpoint()).spawn();
        series.prints(SAVED).await;

        replace_data(&mut cluster, None).await;
        // The revision alone does not reveal the loss.
        for _ in 0..3 {
            put(&cluster.client(0), "other", "v").await;
        }
        let new_history = history_id(&cluster.client(0)).await;
        series.prints_times(series.output().matches(SAVED).count() + 3, SAVED).await;
        series.stop(Signal::TERM).await;

        let names = names(directory.path());
        let oldest = directory.path().join(&names[0]).display().to_string();
        assert_eq!(done(&["get", "k", "--snapshot", &oldest]), "k\nprecious\n", "{names:?}");
        let [old, new] = &names[..] else { panic!("not one of each history: {names:?}") };
        assert!(old.ends_with(&format!("-h{old_history}.snap")), "{old}");
        assert!(new.ends_with(&format!("-h{new_history}.snap")), "{new}");
        let output = series.output();
        let reports: Vec<_> = output.lines().filter(|line| line.contains("another history")).collect();
        assert!(reports.len() == 1 && reports[0].contains(old), "{output}");
    });
}

#[test]
fn without_history_ids_the_snapshots_from_before_a_lower_revision_are_kept() {
    run(async {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let cluster = Cluster::start_with(1, &["--partitions=1"]).await;
        let file = cluster.nodes[0].data_dir.with_extension("snap").display().to_string();
        done_at(&cluster, &["snapshot", "save", &file]);
        let blob = fs::read(&file).expect("the snapshot").into();
        let snapshot = SnapshotResponse { blob, ..Default::default() }.encode_to_vec();
        // Like etcd, it does not know the call for the history ID.
        let etcd = fake_server::start(move |_, method| match method {
            "/etcdserverpb.Maintenance/Snapshot" => Reply::Message(snapshot.clone()),
            "/etcdserverpb.Maintenance/Status" => {
                Reply::Message(StatusResponse { leader: 1, ..Default::default() }.encode_to_vec())
            }
            "/etcdserverpb.KV/Range" => Reply::Message(Vec::new()),
            _ => Reply::HeadersOnly("12", "unknown service"),
        });
        let earlier = "sinew-20000229T000000Z-r100-0000000000000000.snap";
        fs::write(directory.path().join(earlier), "from before the loss").expect("a file");

        let mut series = command(directory.path(), &etcd.await).spawn();
        series.prints("removed an old snapshot").await;
        series.stop(Signal::TERM).await;
        let names = names(directory.path());
        assert!(names.len() == 3 && names[0] == earlier, "not it, the first and the last: {names:?}");
        assert!(names[2].ends_with("-r1-0000000000000000.snap"), "{names:?}");
    });
}

#[test]
fn a_sole_endpoint_without_a_leader_is_a_failure() {
    run(async {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut cluster = Cluster::start(2).await;
        cluster.kill(1);
        wait_until_leaderless(&cluster, 0).await;
        let mut series = command(directory.path(), &cluster.nodes[0].endpoint()).spawn();
        let output = eventually("an attempt", || async {
            let output = series.output();
            if output.contains(SAVED) || output.contains("it has no leader") { Ok(output) } else { Err(output) }
        });
        let output = output.await;
        assert!(output.contains(FAILED), "{output}");
        assert_eq!(series.stop(Signal::TERM).await.code(), Some(1));
        assert_eq!(names(directory.path()), [""; 0]);
    });
}
