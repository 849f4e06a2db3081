//! A data directory opens only for the node it belongs to.

use base::{ClusterId, ClusterVersion, Fault, GroupId, NodeId, ReplicaId};
use kernel::Protocol;
use storage::disk::SyncMode;
use storage::layout::{DataDir, Identity};

fn identity() -> Identity {
    Identity {
        cluster: ClusterId(0xc1),
        node: NodeId(0xa),
        name: "node one \u{fc}\n".to_owned(),
        incarnation: 77,
        partitioning: None,
        replicas: vec![(GroupId(0), Protocol::Raft, ReplicaId(5))],
        topology: None,
    }
}

fn open(path: &std::path::Path, identity: &Identity) -> Result<DataDir, Fault> {
    DataDir::open_or_create(path, identity, SyncMode::Durable)
}

fn refusal(path: &std::path::Path, identity: &Identity) -> String {
    match open(path, identity) {
        Err(Fault::Refused(text)) => text,
        Err(other) => panic!("not a refusal: {other}"),
        Ok(_) => panic!("taken in"),
    }
}

#[test]
fn a_directory_is_fresh_until_creation_is_finished() {
    let root = tempfile::tempdir().expect("dir");
    let path = root.path().join("a/b");
    let dir = open(&path, &identity()).expect("create");
    assert!(dir.is_fresh());
    drop(dir);
    let later = Identity { incarnation: 99, ..identity() };
    let mut dir = open(&path, &later).expect("go on");
    assert!(dir.is_fresh(), "a creation that was interrupted begins again");
    assert_eq!(dir.identity(), identity(), "but the incarnation stays the one drawn first");
    dir.finish_creation().expect("finish");
    let replicas = vec![(GroupId(0), Protocol::Raft, ReplicaId(5)), (GroupId(3), Protocol::Raft, ReplicaId(6))];
    let topology = bytes::Bytes::from_static(b"\x00\xff\n");
    dir.set_replicas(replicas.clone(), topology.clone()).expect("set");
    dir.raise_format(ClusterVersion::PARTITIONS).expect("a lower version");
    assert!(std::fs::read_to_string(path.join("IDENTITY")).expect("read").starts_with("sinew-data 3\n"));
    drop(dir);
    let dir = open(&path, &identity()).expect("open");
    assert!(!dir.is_fresh());
    assert_eq!(dir.identity(), Identity { replicas, topology: Some(topology), ..identity() });
}

#[test]
fn a_joining_node_keeps_its_incarnation_until_its_directory_is_complete() {
    let root = tempfile::tempdir().expect("dir");
    let path = root.path().join("new");
    assert_eq!([7, 8].map(|fresh| DataDir::reserve_incarnation(&path, fresh)), [Ok(7), Ok(7)]);
    drop(open(&path, &identity()).expect("the file is not foreign"));
    assert_eq!(DataDir::reserve_incarnation(&path, 9), Ok(7));
    open(&path, &identity()).expect("open").finish_creation().expect("finish");
    assert!(!path.join("JOIN").exists());
    assert!(DataDir::reserve_incarnation(root.path(), 9).is_err(), "this is not a data directory");
}

#[test]
fn an_interrupted_creation_does_not_fix_the_identity() {
    let root = tempfile::tempdir().expect("dir");
    drop(open(root.path(), &identity()).expect("create"));
    std::fs::write(root.path().join("wal/left"), "of the first attempt").expect("write");
    let other = Identity { cluster: ClusterId(2), node: NodeId(2), incarnation: 99, ..identity() };
    let mut dir = open(root.path(), &other).expect("nothing was promised yet");
    assert!(dir.is_fresh() && dir.identity() == other && !root.path().join("wal/left").exists());
    dir.finish_creation().expect("finish");
    drop(dir);
    assert!(refusal(root.path(), &identity()).contains("belongs to cluster 2"));
}

#[test]
fn a_directory_of_etcd_is_recognized_and_left_alone() {
    let root = tempfile::tempdir().expect("dir");
    std::fs::create_dir_all(root.path().join("member/snap")).expect("create");
    std::fs::write(root.path().join("member/snap/db"), "").expect("write");
    for path in [root.path().to_owned(), root.path().join("member")] {
        let text = refusal(&path, &identity());
        assert!(text.contains("is a data directory of etcd") && text.contains("sinew snapshot restore"), "{text}");
        assert_eq!(DataDir::check_usable(&path), Err(Fault::Refused(text)));
        assert_eq!(std::fs::read_dir(&path).expect("list").count(), 1);
    }
}

#[test]
fn a_second_process_is_refused() {
    let root = tempfile::tempdir().expect("dir");
    let first = open(root.path(), &identity()).expect("create");
    let text = refusal(root.path(), &identity());
    assert!(text.ends_with("is in use by another process"), "{text}");
    drop(first);
    open(root.path(), &identity()).expect("free again");
}

#[test]
fn a_mismatched_identity_or_format_is_refused_with_both_values() {
    let root = tempfile::tempdir().expect("dir");
    open(root.path(), &identity()).and_then(|mut dir| dir.finish_creation()).expect("create");
    let mine = identity();
    let text = refusal(root.path(), &Identity { cluster: ClusterId(2), ..mine.clone() });
    assert!(text.contains("cluster c1") && text.contains("cluster 2;"), "{text}");
    let text = refusal(root.path(), &Identity { node: NodeId(2), name: "two".to_owned(), ..mine.clone() });
    assert!(text.contains("node a (node one") && text.contains("node 2 (two)"), "{text}");
    let replicas = vec![(GroupId(0), Protocol::Raft, ReplicaId(6))];
    let text = refusal(root.path(), &Identity { replicas, ..mine.clone() });
    assert!(text.contains("replica r5") && text.contains("replica r6"), "{text}");
    let file = root.path().join("IDENTITY");
    let text = std::fs::read_to_string(&file).expect("read");
    std::fs::write(&file, text.replace("sinew-data 1", "sinew-data 8")).expect("write");
    let text = refusal(root.path(), &mine);
    assert!(text.contains("format 8") && text.contains("reads up to 7"), "{text}");
}

#[test]
fn the_format_grows_with_the_cluster_and_never_shrinks() {
    let root = tempfile::tempdir().expect("dir");
    let format =
        || std::fs::read_to_string(root.path().join("IDENTITY")).expect("read").lines().next().map(String::from);
    let mut data = open(root.path(), &identity()).expect("create");
    data.finish_creation().expect("finish");
    assert_eq!(format().as_deref(), Some("sinew-data 1"), "release 0.1 reads it until the cluster is raised");
    data.raise_format(ClusterVersion(2)).expect("raise");
    drop(data);
    let data = open(root.path(), &identity()).expect("open");
    assert!(!data.is_fresh());
    data.raise_format(ClusterVersion(1)).expect("nothing to do");
    assert_eq!(format().as_deref(), Some("sinew-data 2"));
}

#[test]
fn a_foreign_directory_is_not_modified() {
    for file in ["thesis/main.tex", "MEMBERS", "PEERS.tmp", "EDGE", "db", "a.snap", "a.snap.gz", "0001.log", "7"] {
        let (root, name) = (tempfile::tempdir().expect("dir"), file.split('/').next().expect("a name"));
        std::fs::create_dir_all(root.path().join(file).parent().expect("a parent")).expect("create");
        std::fs::write(root.path().join(file), "years of work").expect("write");
        let text = refusal(root.path(), &identity());
        assert!(text.contains(&format!("not empty (it contains {name})")), "{text}");
        assert_eq!(std::fs::read_dir(root.path()).expect("list").count(), 1);
    }
    let ours = tempfile::tempdir().expect("dir");
    drop(open(ours.path(), &identity()).expect("create"));
    std::fs::write(ours.path().join("wal/1.log"), "promises").expect("write");
    std::fs::remove_file(ours.path().join("IDENTITY")).expect("remove");
    assert!(refusal(ours.path(), &identity()).contains("IDENTITY is missing"), "a lost identity is no empty directory");
}

#[test]
fn hidden_names_of_the_file_system_do_not_count() {
    let root = tempfile::tempdir().expect("dir");
    std::fs::create_dir(root.path().join(".snapshot")).expect("create");
    std::fs::write(root.path().join(".nfs0000000001c8a9"), "").expect("write");
    drop(open(root.path(), &identity()).expect("as good as empty"));
}

#[test]
fn a_member_may_have_made_its_certificates_first() {
    let root = tempfile::tempdir().expect("dir");
    std::fs::create_dir_all(root.path().join("fixtures/peer")).expect("create");
    std::fs::write(root.path().join("10.0.0.1.crt"), "").expect("write");
    drop(open(root.path(), &identity()).expect("as good as empty"));
}

#[test]
fn a_damaged_identity_is_refused() {
    let root = tempfile::tempdir().expect("dir");
    drop(open(root.path(), &identity()).expect("create"));
    let file = root.path().join("IDENTITY");
    let good = std::fs::read(&file).expect("read");
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        std::fs::write(&file, &bad).expect("write");
        match open(root.path(), &identity()) {
            Err(Fault::Corrupt { place, .. }) => assert!(place.ends_with("IDENTITY")),
            // The format's number itself.
            Err(Fault::Refused(text)) => assert!(text.contains("format"), "{text}"),
            Err(other) => panic!("{other}"),
            Ok(_) => panic!("bit {bit} is not noticed"),
        }
    }
    for len in 0..good.len() {
        std::fs::write(&file, &good[..len]).expect("write");
        assert!(open(root.path(), &identity()).is_err(), "cut at {len}");
    }
}

#[test]
fn a_directory_with_several_partitions_is_not_for_release_0_1() {
    let root = tempfile::tempdir().expect("temporary directory");
    let many = Identity { partitioning: Some("4 1 a%20/=keys".to_owned()), ..identity() };
    open(root.path(), &many).expect("a new directory").finish_creation().expect("finished");
    let text = std::fs::read_to_string(root.path().join("IDENTITY")).expect("read");
    assert!(text.starts_with("sinew-data 2\n") && text.contains("\npartitions 4 1 a%20/=keys\nreplica "), "{text}");
    assert_eq!(open(root.path(), &many).expect("opened again").identity(), many);
    let text = refusal(root.path(), &identity());
    assert!(text.contains("partitions 4 1 a%20/=keys") && text.contains("omit the partition flags"), "{text}");
}
