//! Reads the files that etcd 3.4, 3.5 and 3.6 have made, and compares them with what etcd's API reported.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use mvcc::{Event, EventKind, Permission};
use serde_json::{Value, json};

use super::{UNCHECKED, VERSIONS, VERSIONS_BEFORE_3_6, fixtures, read, write};
use crate::{Kind, Metadata, Options, Problem, Source, Warning, recognize};

fn expected(dir: &Path) -> Value {
    serde_json::from_slice(&fs::read(dir.join("expected.json")).unwrap()).unwrap()
}

fn check(events: &[Event], metadata: &Metadata, expected: &Value) {
    let text = |bytes: &[u8]| BASE64_STANDARD.encode(bytes);
    let event = |Event { kind, kv, .. }: &Event| {
        json!({
            "type": if *kind == EventKind::Put { "PUT" } else { "DELETE" }, "key": text(&kv.key), "value": text(&kv.value),
            "create_revision": kv.create_revision.0, "mod_revision": kv.mod_revision.0, "version": kv.version,
            "lease": kv.lease.0,
        })
    };
    assert_eq!(events.iter().map(event).collect::<Value>(), expected["events"]);
    assert_eq!(metadata.revision.0, expected["revision"]);
    assert_eq!(metadata.compaction_floor.0, expected["floor"]);
    let leases = metadata.leases.iter().map(|lease| json!({"id": lease.id.0, "ttl": lease.ttl_s}));
    assert_eq!(leases.collect::<Value>(), expected["leases"]);

    let auth = &metadata.auth;
    assert_eq!(auth.is_enabled, expected["auth_enabled"]);
    assert_eq!(auth.users.len(), expected["users"].as_object().unwrap().len());
    for (name, user) in &auth.users {
        let expected = &expected["users"][name];
        assert_eq!(json!(user.roles), expected["roles"]);
        let is_bcrypt = user.password.as_ref().map(|hash| hash.0.len() == 60 && hash.0.starts_with(b"$2a$04$"));
        assert_eq!(is_bcrypt, expected["password"].as_str().map(|_| true), "{name}");
    }
    let permission = |Permission { key, range_end, read, write }: &Permission| {
        let kind = [if *read { "READ" } else { "" }, if *write { "WRITE" } else { "" }].concat();
        json!({"type": kind, "key": text(key), "range_end": text(range_end)})
    };
    let roles = auth.roles.iter().map(|(name, role)| (name.clone(), role.iter().map(permission).collect::<Value>()));
    assert_eq!(roles.collect::<Value>(), expected["roles"]);
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = dir.read_dir().unwrap().map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| if path.is_dir() { contents(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() })
        .collect()
}

#[test]
fn snapshots_and_complete_directories_have_what_etcd_reported_and_are_only_read() {
    for version in VERSIONS {
        let dir = fixtures(version);
        let before = contents(dir.path());
        for name in ["snapshot.db", "stopped", "stopped/member", "stopped/member/snap/db", "killed-idle"] {
            let path = dir.path().join(name);
            let kind = if name == "snapshot.db" { Kind::Snapshot } else { Kind::DataDir };
            assert_eq!(recognize(&path).unwrap(), Some(kind));
            let source = Source::open(&path, &Options::default()).unwrap();
            assert_eq!((source.kind(), source.warnings()), (kind, [].as_slice()));
            let mut events = source.events();
            check(&events.by_ref().collect::<Result<Vec<_>, _>>().unwrap(), source.metadata(), &expected(dir.path()));
            assert!((20_000..source.file_bytes()).contains(&events.bytes_read()));
        }
        assert!(contents(dir.path()) == before);
    }
}

#[test]
fn the_status_is_that_of_etcdctl() {
    for version in VERSIONS_BEFORE_3_6 {
        let dir = fixtures(version);
        let status = Source::open(&dir.path().join("snapshot.db"), &Options::default()).unwrap().status().unwrap();
        let status = json!({
            "hash": status.hash, "revision": status.revision.0, "totalKey": status.total_keys, "totalSize": status.total_bytes,
        });
        assert_eq!(status, expected(dir.path())["status"]);
    }
}

#[test]
fn a_rewritten_snapshot_has_the_same_contents() {
    for version in VERSIONS {
        let dir = fixtures(version);
        let original = read(&dir.path().join("snapshot.db"), &Options::default()).unwrap();
        write(&dir.path().join("copy"), 4096, &original.0, &original.1);
        assert_eq!(read(&dir.path().join("copy"), &Options::default()).unwrap(), original);
    }
}

#[test]
fn a_directory_with_a_write_only_in_its_log_is_refused_under_any_name() {
    for version in VERSIONS {
        let dir = fixtures(version);
        let database = dir.path().join("killed-lagging/member/snap/db");
        std::os::unix::fs::symlink(&database, dir.path().join("link")).unwrap();
        for name in ["killed-lagging", "killed-lagging/member", "killed-lagging/member/snap/db", "link"] {
            let error = Source::open(&dir.path().join(name), &UNCHECKED).unwrap_err();
            assert_matches!(error.problem(), Problem::Lagging { missing, .. } if missing.ends_with("writes a key"));
            assert!(error.to_string().contains("etcdctl snapshot save"), "{error}");
        }
        // The advice works.
        let copy = dir.path().join("copy");
        fs::copy(database, &copy).unwrap();
        assert_eq!(recognize(&copy).unwrap(), Some(Kind::Database));
        assert_matches!(read(&copy, &Options::default()).unwrap_err().problem(), Problem::NoChecksum);
        let (events, metadata) = read(&copy, &UNCHECKED).unwrap();
        check(&events, &metadata, &expected(dir.path()));
    }
}

#[test]
fn a_locked_database_is_refused_and_an_open_one_cannot_be_locked() {
    let dir = fixtures("3.5");
    let data_dir = dir.path().join("stopped");
    let etcd = File::open(data_dir.join("member/snap/db")).unwrap();
    etcd.lock().unwrap();
    assert_matches!(Source::open(&data_dir, &UNCHECKED).unwrap_err().problem(), Problem::Running);
    etcd.unlock().unwrap();
    let _source = Source::open(&data_dir, &UNCHECKED).unwrap();
    assert!(etcd.try_lock().is_err());
}

#[test]
fn a_separate_log_must_be_named_and_must_be_the_members_own() {
    let dir = fixtures("3.5");
    let (data_dir, moved) = (dir.path().join("killed-lagging"), dir.path().join("moved"));
    fs::rename(data_dir.join("member/wal"), &moved).unwrap();
    let open = |data_dir: &Path, wal_dir| Source::open(data_dir, &Options { wal_dir, ..UNCHECKED });
    assert_matches!(open(&data_dir, None).unwrap_err().problem(), Problem::NoLog);
    assert_matches!(open(&data_dir, Some(moved)).unwrap_err().problem(), Problem::Lagging { .. });

    let other = fixtures("3.4");
    let foreign = open(&data_dir, Some(other.path().join("stopped/member/wal"))).unwrap_err();
    assert_matches!(foreign.problem(), Problem::LogMismatch(why) if why.contains("another cluster"), "{foreign}");
    let older = open(&data_dir, Some(dir.path().join("killed-idle/member/wal"))).unwrap_err();
    assert_matches!(older.problem(), Problem::LogMismatch(why) if why.contains("ends at"), "{older}");
    open(&dir.path().join("stopped"), Some(dir.path().join("stopped/member/wal"))).unwrap();
}

#[test]
fn v2_keys_are_reported_from_the_v2_store_and_from_the_log() {
    for version in VERSIONS_BEFORE_3_6 {
        let dir = fixtures(version);
        let data_dir = dir.path().join("with-v2");
        let warnings = || Source::open(&data_dir, &Options::default()).unwrap().warnings().to_vec();
        assert_eq!(warnings(), [Warning::V2Data]);

        let mut stores: Vec<_> = contents(&data_dir.join("member/snap")).into_keys().collect();
        stores.retain(|path| path.extension().is_some());
        let newest = stores.last().unwrap();
        fs::write(newest, b"damaged").unwrap();
        assert_eq!(warnings(), [Warning::UnreadableV2Store(newest.clone())]);
        stores.iter().for_each(|path| fs::remove_file(path).unwrap());
        assert_eq!(warnings(), [Warning::V2Data]);
    }
}

#[test]
fn other_files_are_not_taken_for_etcds() {
    let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/data/0.2");
    for path in [released.join("snapshot"), released.join("data"), released.join("data/LOCK")] {
        assert_eq!(recognize(&path).unwrap(), None);
        assert_matches!(Source::open(&path, &UNCHECKED).unwrap_err().problem(), Problem::NotEtcd);
    }
    let error = recognize(&released.join("absent")).unwrap_err();
    assert_eq!(error.path(), released.join("absent"));
}
