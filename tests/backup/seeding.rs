//! `backup serve` and `serve --restore-from`: a new cluster restores one state, and adopts the archive at most once.

use std::fs;
use std::path::Path;

use rustix::process::Signal;

use crate::support::archive::{RESTORABLE, TestArchive, stop};
use crate::support::background::Background;
use crate::support::certificates::Certificates;
use crate::support::cli::Cli;
use crate::support::files::copy;
use crate::support::pods::Pods;
use crate::support::ports::unused_url;
use crate::support::scenario::run;

const ALL: &[usize] = &[0, 1, 2];
const STORED: &str = "another node does not have the snapshot yet";

/// Nodes, and what the backup pod of the chart runs for them.
struct Release {
    pods: Pods,
    url: String,
    archive: TestArchive,
}

impl Release {
    /// The archive is that of `tests/data`. It ended long ago, and has the key `a` at revision 3, but not later.
    fn new(listed: usize) -> Self {
        let (mut pods, url, archive) = (Pods::new(listed), unused_url(), TestArchive::in_directory());
        fs::remove_dir(&archive.url).expect("an empty directory");
        copy(&xtask::root().join("tests/data/archive"), Path::new(&archive.url));
        pods.flags = vec![format!("--restore-from={url}")];
        Self { pods, url, archive }
    }

    fn command(&self, line: &str) -> Cli {
        let folder = self.archive.folder.path();
        Cli::new(line.split(' ')).arg("--receipt=receipt").current_dir(folder).env("TMPDIR", folder)
    }

    fn serve(&self, source: &str, id: u64) -> Background {
        self.source(source, id).env("SINEW_JOIN_TOKEN", "t").spawn()
    }

    /// The command without a token.
    fn source(&self, source: &str, id: u64) -> Cli {
        self.command(&format!("backup serve {source} --restore-id={id:016x} --listen-peer-urls={}", self.url))
    }

    fn back_up(&self, pods: &Pods) -> Background {
        self.command(&format!("backup run {} --flush-every=100ms {}", self.archive.url, pods.endpoint(0))).spawn()
    }

    async fn check_refusal(&self, pods: &Pods, reason: &str) {
        let before = self.archive.objects("changes");
        let ended = self.back_up(pods).ended().await;
        assert!(ended.status.code() == Some(2) && ended.output.contains(reason), "{}", ended.output);
        assert_eq!(self.archive.objects("changes"), before);
    }
}

#[test]
fn a_node_whose_restore_was_interrupted_follows_the_others_without_the_source() {
    run(async {
        let mut release = Release::new(3);
        let (source, directory) = (release.serve("archive --to-revision=3", 1), release.pods.data_dir(0));
        release.pods.start(&[0, 1]);
        let flags = std::mem::take(&mut release.pods.flags);
        release.pods.start(&[2]);
        release.pods.running[&0].prints(STORED).await;
        // This stops its restore among the last renames.
        let obstacle = directory.join("MEMBERS/obstacle");
        fs::create_dir_all(obstacle).expect("a directory");
        release.pods.flags = flags;
        release.pods.start(&[2]);
        let failed = release.pods.running.remove(&0).expect("a node").ended().await;
        assert!(directory.join("engine").exists() && !directory.join("IDENTITY").exists(), "{}", failed.output);

        drop(source);
        release.pods.start(&[0]);
        release.pods.check_keys("a", &["a"]).await;
        let names: Vec<_> = directory.read_dir().expect("a directory").flatten().map(|it| it.file_name()).collect();
        assert!(!format!("{names:?}").contains(".seed"), "{names:?}");
    });
}

#[test]
fn a_second_restore_of_one_archive_continues_above_the_first() {
    run(async {
        let mut revisions = Vec::new();
        for id in 1..=2 {
            let mut release = Release::new(1);
            let _source = release.serve("archive --to-revision=3", id);
            release.pods.start(&[0]);
            release.pods.check_keys("a", &["a"]).await;
            let written = release.pods.run(0, "put b v -w json").await;
            let written: serde_json::Value = serde_json::from_str(&written).expect("JSON");
            revisions.push(written["header"]["revision"].as_i64().expect("a revision"));
        }
        assert!(revisions[1] > revisions[0], "{revisions:?}");
    });
}

#[test]
fn only_the_restored_cluster_adopts_the_archive_and_only_once() {
    run(async {
        let (mut release, mut empty) = (Release::new(1), Pods::new(1));
        let source = release.serve("archive --to-revision=3", 1);
        release.pods.start(&[0]);
        release.pods.check_keys("a", &["a"]).await;
        empty.start(&[0]);
        empty.wait_ready().await;
        release.check_refusal(&empty, "is the backup of another cluster").await;
        release.check_refusal(&empty, "with restore.from in the Helm chart").await;
        release.pods.run(0, "put a2 v").await;
        stop(release.back_up(&release.pods)).await;

        release.pods.lose_volumes(&[0]);
        release.pods.all_print("this moment was restored before").await;
        drop(source);
        let _source = release.serve("archive", 1);
        release.pods.check_keys("a", &["a", "a2"]).await;
        release.check_refusal(&release.pods, "the same restore has adopted it before").await;
    });
}

#[test]
fn a_drill_leaves_the_archive_to_a_cluster_that_writes_again() {
    run(async {
        let (mut drill, mut original) =
            (Release { archive: TestArchive::in_directory(), ..Release::new(1) }, Pods::new(1));
        original.flags = vec!["--partitions=4".into()];
        original.start(&[0]);
        original.wait_ready().await;
        original.run(0, "put a v").await;
        stop(drill.back_up(&original)).await;

        let _source = drill.serve("archive", 1);
        drill.pods.flags.push("--partitions=auto".into());
        drill.pods.start(&[0]);
        drill.pods.check_keys("a", &["a"]).await;
        drill.back_up(&drill.pods).prints("unless another cluster writes to it").await;
        let backup = drill.back_up(&original);
        backup.prints(RESTORABLE).await;
        original.run(0, "put a2 v").await;
        stop(backup).await;
        drill.check_refusal(&drill.pods, "the other one has written to it since").await;
    });
}

#[test]
fn a_snapshot_file_is_sent_only_to_a_node_with_a_peer_certificate() {
    run(async {
        let (mut release, ours, foreign) = (Release::new(1), Certificates::new(), Certificates::new());
        release.archive.check(0, "backup extract ARCHIVE file.snap --to-revision=3", "Extracted").await;
        (release.url, release.pods.peer_scheme) = (release.url.replace("http:", "https:"), "https");
        let flags = ours.flags("peer-");
        let source = release.source(&format!("file.snap {}", flags.join(" ")), 1).spawn();
        source.prints("waiting for nodes").await;
        let restore_from = [format!("--restore-from={}", release.url)];
        release.pods.flags = [&foreign.flags("peer-")[..2], &flags[2..], &restore_from].concat();
        release.pods.start(&[0]);
        source.prints("certificate").await;
        release.pods.all_print("cannot fetch the snapshot").await;
        assert!(!source.output().contains("reading"), "{}", source.output());

        release.pods.flags = [&flags[..], &restore_from].concat();
        release.pods.start(&[0]);
        release.pods.check_keys("a", &["a"]).await;
    });
}

#[test]
fn a_snapshot_is_sent_only_to_a_node_with_the_same_token() {
    run(async {
        let mut release = Release::new(1);
        let source = release.serve("archive --to-revision=3", 1);
        release.pods.flags.push("--join-token=another".into());
        release.pods.start(&[0]);
        release.pods.all_print("the join tokens differ").await;
        source.prints("refused a node").await;
        assert!(!source.output().contains("reading"), "{}", source.output());

        release.pods.flags.pop();
        release.pods.start(&[0]);
        release.pods.check_keys("a", &["a"]).await;
    });
}

#[test]
fn a_source_needs_a_token_unless_every_url_verifies_certificates() {
    let (mut release, certificates) = (Release::new(1), Certificates::new());
    let flags = certificates.flags("peer-");
    let refusal = "set --join-token (SINEW_JOIN_TOKEN)";
    release.source("archive", 1).fails(2, refusal);
    release.source("archive", 1).env("SINEW_JOIN_TOKEN", " ").fails(2, refusal);
    release.source("archive", 1).args(&flags).fails(2, refusal);
    let plain = release.url.clone();
    release.url = plain.replace("http:", "https:");
    release.source("archive", 1).args(&flags[..2]).fails(2, refusal);
    release.url = format!("{},{plain}", release.url);
    release.source("archive", 1).args(&flags).fails(2, refusal);
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn nodes_restore_one_state_despite_crashes_and_a_source_that_changes() {
        run(async {
            let mut release = Release::new(3);
            let source = release.serve("archive --to-revision=99", 1);
            release.pods.start(&[0, 1]);
            let flags = std::mem::take(&mut release.pods.flags);
            release.pods.start(&[2]);
            release.pods.running[&0].prints("cannot restore revision 99").await;
            release.pods.running[&2].prints("--restore-from").await;

            // Node 2 lacks the flag, so the others can only store each state.
            drop(source);
            let source = release.serve("archive", 1);
            release.pods.running[&0].prints(STORED).await;
            release.pods.running[&1].prints(STORED).await;
            drop(source);
            let source = release.serve("archive --to-revision=3", 1);
            release.pods.flags = flags;
            release.pods.start(&[2]);
            release.pods.check_keys("a", &["a"]).await;
            release.pods.run(0, "put a2 v").await;

            // With the flag in place, a restart keeps its data, and a replaced node joins.
            release.pods.start(ALL);
            release.pods.wait_ready().await;
            release.pods.lose_volumes(&[0]);
            release.pods.run(1, "node remove n0").await;
            release.pods.check_keys("a", &["a", "a2"]).await;
            assert_eq!(source.output().matches("extracted").count(), 1, "{}", source.output());
            source.signal(Signal::TERM);
            source.succeeds().await;
        });
    }
}
