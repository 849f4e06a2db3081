//! `sinew backup` with a directory that belongs to another user, has no hard links, or has the remains of a process.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::support::archive::{TestArchive, endpoints, stop};
use crate::support::cli::Cli;
use crate::support::cluster::Cluster;
use crate::support::scenario::{eventually, run, skip_for_lack_of};

/// The user and group of the service. No account has this number.
const OWNER: u32 = 54_321;

fn backup_run(archive: &TestArchive, cluster: &Cluster) -> Cli {
    Cli::new(["backup", "run", &archive.url]).args(endpoints(cluster).split(' ')).isolate_temporary_files()
}

fn is_usable(wrapper: &[&str]) -> bool {
    test_machine::probe(&[wrapper, &["true"]].concat())
}

#[test]
fn root_creates_files_for_the_owner_and_another_user_is_refused() {
    run(async {
        // Without its capabilities root is an ordinary user, but can still execute a binary in its home directory.
        let (archive, ordinary) = (TestArchive::in_directory(), ["setpriv", "--bounding-set=-all", "--inh-caps=-all"]);
        let root = Path::new(&archive.url);
        if chown(root, Some(OWNER), Some(OWNER)).is_err() || !is_usable(&ordinary) {
            return skip_for_lack_of("root and setpriv, to give a directory to another user and to drop capabilities");
        }
        let (cluster, refusal) = (Cluster::start_with(1, &["--partitions=1"]).await, format!("user {OWNER}"));
        stop(archive.start(&cluster, "")).await;
        for directory in ["changes", "snapshots"] {
            for path in archive.objects(directory).into_iter().chain([root.join(directory)]) {
                let found = path.metadata().expect("a file");
                assert_eq!((found.uid(), found.gid(), found.mode() & 0o77), (OWNER, OWNER, 0), "{path:?}");
            }
        }
        Cli::new(["backup", "list", &archive.url]).wrapped_in(&ordinary).fails(1, &refusal);

        // Here the user could write, but the owner could not read the result.
        for directory in ["changes", "snapshots"] {
            fs::remove_dir_all(root.join(directory)).expect("a directory");
        }
        fs::set_permissions(root, Permissions::from_mode(0o777)).expect("a directory");
        backup_run(&archive, &cluster).wrapped_in(&ordinary).fails(2, &refusal);
        assert_eq!(root.read_dir().expect("a directory").count(), 0);
    });
}

#[test]
fn a_file_system_needs_hard_links_or_a_rename_that_does_not_replace() {
    run(async {
        let strace = ["strace", "-D", "-f", "-qqq", "--seccomp-bpf", "-o", "/dev/null", "-etrace=linkat,renameat2"];
        let without_links = [&strace[..], &["-einject=linkat:error=EPERM"]].concat();
        let without_both = [&without_links[..], &["-einject=renameat2:error=EINVAL"]].concat();
        if !is_usable(&without_both) {
            return skip_for_lack_of("strace, and permission to trace");
        }
        let (archive, cluster) = (TestArchive::in_directory(), Cluster::start_with(1, &["--partitions=1"]).await);
        backup_run(&archive, &cluster).wrapped_in(&without_both).fails(1, "must support hard links");
        stop(backup_run(&archive, &cluster).wrapped_in(&without_links).spawn()).await;
        archive.check(0, "backup verify ARCHIVE", "intact").await;
    });
}

#[test]
fn the_unfinished_snapshot_of_a_killed_process_is_removed_without_a_long_wait() {
    run(async {
        let (archive, cluster) = (TestArchive::in_directory(), Cluster::start_with(1, &["--partitions=1"]).await);
        let snapshots = Path::new(&archive.url).join("snapshots");
        let draft = snapshots.join("000000000001-20270131T095800.123Z-r1.snap#killed.part");
        let file = fs::create_dir(&snapshots).and_then(|()| File::create(&draft)).expect("a draft");
        file.set_modified(SystemTime::now() - Duration::from_secs(10)).expect("a time");
        let _backup = archive.start(&cluster, "");
        eventually("the draft is removed", || async { (!draft.exists()).ok_or_else(String::new) }).await;
    });
}
