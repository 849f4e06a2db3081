//! Exporting snapshots in etcd's format. `cargo xtask conformance` restores such files with a real etcd.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use api::etcdserverpb::LeaseGrantRequest;
use base::Revision;
use etcd_files::{Metadata, Options, Source};
use mvcc::Event;

use crate::support::client::{compact, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, done, refused, says};
use crate::support::environment::has_partitions;
use crate::support::etcd_files::{
    Fixture, History, check_leases, check_users, everything, files_in, path_in, start_restored, wait_for_root,
};
use crate::support::scenario::{run, skip};

fn export_words<'a>(snapshot: &'a str, output: &'a str) -> [&'a str; 6] {
    ["snapshot", "export", snapshot, output, "--format", "etcd"]
}

fn contents(file: &str) -> (Metadata, Vec<Event>) {
    let source = Source::open(Path::new(file), &Options::default()).expect("a snapshot of etcd");
    (source.metadata().clone(), source.events().collect::<Result<_, _>>().expect("its events"))
}

/// Restores the snapshot of a fixture with `flags`, and exports a snapshot of that cluster.
async fn round_trip(fixture: &Fixture, flags: &[&str]) -> String {
    let (saved, exported) = (fixture.path("sinew.snap"), fixture.path("exported.db"));
    let (cluster, _) = start_restored(&fixture.path("snapshot.db"), 1, flags);
    wait_for_root(&cluster).await;
    says(ctl(&cluster.nodes[0].endpoint(), "root:root-secret", &["snapshot", "save", &saved]), true, "saved");
    let output = done(&export_words(&saved, &exported));
    assert!(output.starts_with("Exported 104 keys at revision "), "{output}");
    exported
}

/// The auth revision may rise on the way.
fn assert_same_leases_and_users(found: &Metadata, original: &Metadata) {
    assert!(found.auth.revision >= original.auth.revision, "{found:?}");
    assert_eq!(etcd_files::Auth { revision: original.auth.revision, ..found.auth.clone() }, original.auth);
    assert_eq!(found.leases, original.leases);
}

#[test]
fn a_round_trip_through_one_partition_preserves_everything() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        for (version, flags, bump) in [("3.4", &[][..], 0), ("3.5", &["--bump-revision", "500"], 500)] {
            let fixture = Fixture::unpack(version);
            let exported = round_trip(&fixture, flags).await;
            let ((found, events), (original, expected)) = (contents(&exported), contents(&fixture.path("snapshot.db")));
            assert_eq!(events, expected);
            assert_eq!(
                (found.revision.0, found.compaction_floor),
                (original.revision.0 + bump, original.compaction_floor)
            );
            assert_same_leases_and_users(&found, &original);
            assert_eq!(fs::metadata(&exported).expect("the file").permissions().mode() & 0o077, 0);
        }
    });
}

#[test]
fn a_round_trip_through_several_partitions_preserves_everything_but_history() {
    if has_partitions() {
        return skip("it chooses its own partitions");
    }
    run(async {
        let fixture = Fixture::unpack("3.5");
        let exported = round_trip(&fixture, &["--partitions", "4", "--partition-rule", "=keys"]).await;
        let (found, original) = (contents(&exported).0, contents(&fixture.path("snapshot.db")).0);
        assert!(found.revision >= original.revision && found.compaction_floor == found.revision, "{found:?}");
        assert_same_leases_and_users(&found, &original);
        let (mut again, _) = start_restored(&exported, 1, &[]);
        check_users(&mut again).await;
        let history = History { revision: found.revision.0, floor: found.revision.0, ..fixture.history() };
        history.check(&again.client(0), true).await;
        check_leases(&again.client(0)).await;
    });
}

#[test]
fn the_exported_revision_is_the_last_one_even_without_keys() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let cluster = Cluster::start(1).await;
        let client = cluster.client(0);
        for name in ["fresh", "emptied"] {
            let seen = revision(client.range(everything(0)).await.expect("a range").header.as_ref());
            let (saved, exported) = (path_in(&folder, name), path_in(&folder, &format!("{name}.db")));
            done(&["snapshot", "save", &saved, "--endpoints", &cluster.nodes[0].endpoint()]);
            assert!(done(&export_words(&saved, &exported)).starts_with("Exported 0 keys"));
            assert!(contents(&exported).0.revision >= Revision(seen), "{name}");
            done(&["snapshot", "restore", &exported, "--data-dir", &path_in(&folder, &format!("{name}.data"))]);
            client.put("k", "v").await.expect("a put");
            let deleted = client.delete("k").await.expect("a delete");
            compact(&client, revision(deleted.header.as_ref())).await;
        }
    });
}

fn stored_snapshot(release: &str) -> String {
    format!("{}/../../tests/data/{release}/snapshot", env!("CARGO_MANIFEST_DIR"))
}

#[test]
fn snapshots_of_earlier_releases_are_exported() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        for release in ["0.1", "0.2"] {
            let (saved, exported) = (stored_snapshot(release), path_in(&folder, release));
            done(&export_words(&saved, &exported));
            let all = |file: &str| done(&["get", "", "--prefix", "--snapshot", file, "-w", "json"]);
            assert_eq!(all(&exported), all(&saved), "{release}");
        }
        let versions = |file: &str| done(&["get", "key/05", "--history", "--snapshot", file]);
        assert_eq!(versions(&path_in(&folder, "0.1")), versions(&stored_snapshot("0.1")));
        let (metadata, _) = contents(&path_in(&folder, "0.2"));
        assert!(metadata.auth.is_enabled && metadata.auth.users["alice"].password.is_some(), "{metadata:?}");
        assert!(metadata.leases.iter().any(|lease| (lease.id.0, lease.ttl_s) == (0x12e5_67bb_e96b_a5af, 600_000)));
    });
}

#[test]
fn a_lease_that_etcd_may_drop_causes_a_warning() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let (saved, exported) = (path_in(&folder, "saved"), path_in(&folder, "exported"));
        let cluster = Cluster::start(1).await;
        cluster.client(0).leases().lease_grant(LeaseGrantRequest { id: -5, ttl: 600 }).await.expect("a lease");
        done(&["snapshot", "save", &saved, "--endpoints", &cluster.nodes[0].endpoint()]);
        let output = done(&export_words(&saved, &exported));
        assert!(output.contains("Warning: lease -5 has a negative ID"), "{output}");
        assert_eq!(contents(&exported).0.leases[0].id.0, -5);
    });
}

#[test]
fn an_export_never_overwrites_and_leaves_nothing_after_an_error() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let [whole, cut, exported, new] = ["whole", "cut", "exported", "new"].map(|name| path_in(&folder, name));
        let bytes = fs::read(stored_snapshot("0.1")).expect("the snapshot");
        fs::write(&whole, &bytes).expect("a file");
        fs::write(&cut, &bytes[..bytes.len() - 1]).expect("a file");
        done(&export_words(&whole, &exported));
        let before = files_in(folder.path());
        refused(&export_words(&whole, &exported), "already exists");
        refused(&export_words(&whole, &whole), "already exists");
        refused(&export_words(&cut, &new), "truncated");
        refused(&export_words(&exported, &new), "already in etcd's format");
        refused(&export_words(&whole, &path_in(&folder, "missing/new")), "No such file");
        assert!(files_in(folder.path()) == before, "something was changed or left behind");
        assert_eq!(before.len(), 3);

        fs::create_dir(path_in(&folder, "new.exporting")).expect("a directory");
        let inside = path_in(&folder, "new.exporting/whole");
        fs::write(&inside, &bytes).expect("a file");
        refused(&export_words(&inside, &new), "move the input elsewhere");
        assert_eq!(fs::read(&inside).expect("the input"), bytes);
    });
}
