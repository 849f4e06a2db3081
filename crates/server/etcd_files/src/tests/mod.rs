//! Tests of the whole crate, and the files that they share. None of them needs etcd.

mod damage;
mod fixtures;
mod fuzzing;
mod log;
mod round_trip;

use std::fs::File;
use std::path::{Path, PathBuf};

use base::{LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Event, EventKind, KeyValue, Permission, Secret};
use tempfile::TempDir;

use crate::bolt::{Builder, Tree};
use crate::{Auth, Error, Lease, Metadata, Options, Source, User, Writer};

const VERSIONS: [&str; 3] = ["3.4", "3.5", "3.6"];
/// These have the v2 API, and their `snapshot status` counts all records instead of the current keys.
const VERSIONS_BEFORE_3_6: [&str; 2] = ["3.4", "3.5"];
/// With the smallest pages, a few records make a tree of several levels.
const PAGE_BYTES: usize = 512;
const UNCHECKED: Options = Options { skip_hash_check: true, wal_dir: None };

/// Unpacks the files that a real etcd has made.
fn fixtures(version: &str) -> TempDir {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../../tests/data/etcd/{version}.tar.gz"));
    let dir = tempfile::tempdir().unwrap();
    tar::Archive::new(flate2::read::GzDecoder::new(File::open(archive).unwrap())).unpack(dir.path()).unwrap();
    dir
}

fn read(path: &Path, options: &Options) -> Result<(Vec<Event>, Metadata), Error> {
    let source = Source::open(path, options)?;
    Ok((source.events().collect::<Result<_, _>>()?, source.metadata().clone()))
}

fn create(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(true).open(path).unwrap()
}

fn write(path: &Path, page_bytes: usize, events: &[Event], metadata: &Metadata) {
    let file = create(path);
    let mut writer = Writer::with_page_size(&file, page_bytes);
    events.iter().for_each(|event| writer.push(event).unwrap());
    assert_eq!(writer.finish(metadata).unwrap(), file.metadata().unwrap().len());
}

type Records = Vec<(Bytes, Bytes)>;

/// Writes a database with arbitrary records.
fn write_buckets(path: &Path, buckets: Vec<(&'static str, Records)>) {
    let file = create(path);
    let mut builder = Builder::new(&file, PAGE_BYTES);
    for (name, records) in buckets {
        let mut tree = Tree::default();
        records.into_iter().for_each(|(key, value)| builder.push(&mut tree, key, value).unwrap());
        builder.finish_bucket(name, tree).unwrap();
    }
    builder.finish().unwrap();
}

/// A path in a temporary directory, which exists as long as the first value.
fn scratch() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    (dir, path)
}

fn put(revision: i64, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Event {
    let (revision, key, value) = (Revision(revision), key.into(), value.into());
    let kv = KeyValue { key, create_revision: revision, mod_revision: revision, version: 1, lease: LeaseId(0), value };
    Event { kind: EventKind::Put, kv, prev_kv: None }
}

fn delete(revision: i64, key: &'static str) -> Event {
    let kv = KeyValue { key: key.into(), mod_revision: Revision(revision), ..KeyValue::default() };
    Event { kind: EventKind::Delete, kv, prev_kv: None }
}

/// Metadata with something of every kind.
fn metadata(revision: i64, floor: i64) -> Metadata {
    let user = |hash: Option<&'static str>, role: &str| User {
        password: hash.map(|hash| Secret(hash.into())),
        roles: [role.to_owned()].into(),
    };
    let permission = |key: &'static str, end: &'static str, read, write| Permission {
        key: key.into(),
        range_end: end.into(),
        read,
        write,
    };
    let permissions = vec![
        permission("/a", "/b", true, true),
        permission("/r", "", true, false),
        permission("/w", "\0", false, true),
    ];
    let users = [("root".to_owned(), user(Some("$2a$04$hash"), "root")), ("certified".to_owned(), user(None, "app"))];
    let roles = [("app".to_owned(), permissions), ("unused".to_owned(), Vec::new())];
    Metadata {
        revision: Revision(revision),
        compaction_floor: Revision(floor),
        leases: [-5, 7, i64::MAX].map(|id| Lease { id: LeaseId(id), ttl_s: 60, remaining_s: 30 }).into(),
        auth: Auth { is_enabled: true, revision: 9, users: users.into(), roles: roles.into() },
        alarms: Vec::new(),
    }
}

/// A snapshot with small pages, three levels of them for its keys, and overflow pages.
fn small_snapshot() -> Vec<u8> {
    let (_dir, path) = scratch();
    let mut events: Vec<_> = (0..90).map(|number| put(2 + number / 2, format!("key {number}"), vec![7; 40])).collect();
    events.extend([put(50, "large", vec![1; 1500]), delete(51, "key 3")]);
    write(&path, PAGE_BYTES, &events, &metadata(60, 5));
    std::fs::read(path).unwrap()
}
