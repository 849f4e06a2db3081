//! Files of etcd for the scenarios of `snapshot restore` and `snapshot export`, and checks of a cluster against them.
//! `tests/data/etcd/README.md` describes the fixtures.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use api::etcdserverpb::{LeaseLeasesRequest, LeaseTimeToLiveRequest, RangeRequest, WatchCreateRequest};
use api::mvccpb::event::EventType;
use api::mvccpb::{Event, KeyValue};
use base::{LeaseId, Revision};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::auth::{DENIED, sign_in_with};
use crate::support::client::{Client, get_request, revision};
use crate::support::cluster::Cluster;
use crate::support::commands::{ctl, done, restore_words, says};
use crate::support::scenario::eventually;
use crate::support::watch::Stream;

/// The unpacked files of one version of etcd.
pub(crate) struct Fixture {
    folder: TempDir,
    pub(crate) expected: Value,
}

impl Fixture {
    pub(crate) fn unpack(version: &str) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/data/etcd/{version}.tar.gz"));
        let archive = flate2::read::GzDecoder::new(File::open(archive).expect("the fixtures"));
        tar::Archive::new(archive).unpack(folder.path()).expect("an archive");
        let expected = serde_json::from_slice(&fs::read(folder.path().join("expected.json")).expect("a file"));
        Self { folder, expected: expected.expect("JSON") }
    }

    pub(crate) fn path(&self, name: &str) -> String {
        path_in(&self.folder, name)
    }

    /// All files with their contents.
    pub(crate) fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        files_in(self.folder.path())
    }

    /// The keys and their history, as etcd reported them.
    pub(crate) fn history(&self) -> History {
        let number = |value: &Value| value.as_i64().expect("a number");
        let bytes = |value: &Value| Bytes::from(BASE64.decode(value.as_str().expect("a text")).expect("base64"));
        let event = |event: &Value| Event {
            r#type: (if event["type"] == "DELETE" { EventType::Delete } else { EventType::Put }).into(),
            kv: Some(KeyValue {
                key: bytes(&event["key"]),
                value: bytes(&event["value"]),
                create_revision: number(&event["create_revision"]),
                mod_revision: number(&event["mod_revision"]),
                version: number(&event["version"]),
                lease: number(&event["lease"]),
            }),
            prev_kv: None,
        };
        let events = self.expected["events"].as_array().expect("a list").iter().map(event).collect();
        History { revision: number(&self.expected["revision"]), floor: number(&self.expected["floor"]), events }
    }
}

pub(crate) fn path_in(folder: &TempDir, name: &str) -> String {
    folder.path().join(name).to_str().expect("a path in UTF-8").to_owned()
}

/// The files below a directory, with their contents. An empty directory counts as an empty file.
pub(crate) fn files_in(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(files_in(&path));
        }
        files.insert(path.clone(), if path.is_dir() { Vec::new() } else { fs::read(path).expect("a file") });
    }
    files
}

/// What a store can be asked about its keys.
#[derive(Debug, Clone)]
pub(crate) struct History {
    pub(crate) revision: i64,
    pub(crate) floor: i64,
    /// The versions that are readable at the floor, and all events after it.
    pub(crate) events: Vec<Event>,
}

fn pair(event: &Event) -> &KeyValue {
    event.kv.as_ref().expect("every event has a key")
}

pub(crate) fn everything(revision: i64) -> RangeRequest {
    RangeRequest { range_end: Bytes::from_static(b"\0"), revision, ..get_request("\0") }
}

impl History {
    pub(crate) fn keys_at(&self, revision: i64) -> Vec<KeyValue> {
        let mut keys = BTreeMap::new();
        for event in self.events.iter().filter(|event| pair(event).mod_revision <= revision) {
            match event.r#type() {
                EventType::Put => keys.insert(&pair(event).key, pair(event).clone()),
                EventType::Delete => keys.remove(&pair(event).key),
            };
        }
        keys.into_values().collect()
    }

    /// Checks the current keys, reads at past revisions, the floor, and a watch from the floor. Only a store with one
    /// partition keeps the order of the events of one revision.
    pub(crate) async fn check(&self, client: &Client, has_one_partition: bool) {
        let current = client.range(everything(0)).await.expect("a range");
        assert_eq!(current.kvs, self.keys_at(self.revision));
        let current = revision(current.header.as_ref());
        assert!(current == self.revision || (current > self.revision && !has_one_partition), "at revision {current}");
        let near_the_end = (self.revision - 8).max(self.floor)..=self.revision;
        for past in (self.floor..self.revision).step_by(17).chain(near_the_end) {
            let found = client.range(RangeRequest { limit: 1000, ..everything(past) }).await.expect("a past range");
            let expected = self.keys_at(past);
            assert_eq!((found.count, found.kvs), (expected.len() as i64, expected), "at revision {past}");
        }
        let compacted = client.range(everything(self.floor - 1)).await.expect_err("below the floor");
        assert!(compacted.message().contains("has been compacted"), "{compacted}");

        let mut expected = self.events.clone();
        expected.retain(|event| pair(event).mod_revision > self.floor);
        let RangeRequest { key, range_end, .. } = everything(0);
        let mut stream = Stream::open(client).await;
        stream
            .created(WatchCreateRequest { key, range_end, start_revision: self.floor + 1, ..Default::default() })
            .await;
        let mut found = stream.events(expected.len()).await;
        if !has_one_partition {
            assert!(found.is_sorted_by_key(|event| pair(event).mod_revision));
            for events in [&mut found, &mut expected] {
                events.sort_by_key(|event| (pair(event).mod_revision, pair(event).key.clone()));
            }
        }
        assert_eq!(found, expected);
    }
}

/// Restores `input` with `flags` for each member of a new cluster, and starts them. Returns the output of the first
/// restore too.
pub(crate) fn start_restored(input: &str, size: usize, flags: &[&str]) -> (Cluster, String) {
    let mut cluster = Cluster::prepare(size, &[]);
    let restore = |node| done(&[&restore_words(input, node), flags].concat());
    let mut outputs: Vec<String> = cluster.nodes.iter().map(restore).collect();
    (0..size).for_each(|at| cluster.restart(at));
    (cluster, outputs.remove(0))
}

/// Waits until the root user of the fixtures can authenticate.
pub(crate) async fn wait_for_root(cluster: &Cluster) {
    for client in cluster.clients() {
        eventually("root authenticates", || async {
            sign_in_with(client.channel(), "root", "root-secret".to_owned()).await.map_err(|status| status.to_string())
        })
        .await;
    }
}

/// Checks the users of the fixtures, and disables authentication for the remaining checks.
pub(crate) async fn check_users(cluster: &mut Cluster) {
    wait_for_root(cluster).await;
    let (client, endpoint) = (cluster.client(0), cluster.nodes[0].endpoint());
    assert_eq!(client.get("/app/000").await.expect_err("no user").message(), "etcdserver: user name is empty");
    sign_in_with(client.channel(), "alice", "wrong".to_owned()).await.expect_err("a wrong password");
    sign_in_with(client.channel(), "certified", String::new()).await.expect_err("no password");
    says(ctl(&endpoint, "alice:alice-secret", &["get", "/app/000"]), true, "value 100");
    says(ctl(&endpoint, "alice:alice-secret", &["get", "/txn/a"]), false, DENIED);
    says(ctl(&endpoint, "alice:alice-secret", &["del", "/large"]), false, DENIED);
    let root = |words: &[&str], part: &str| says(ctl(&endpoint, "root:root-secret", words), true, part);
    root(&["user", "list"], "alice\ncertified\nroot\n");
    root(&["user", "get", "certified"], "Roles: app");
    root(&["role", "list"], "app\nroot\nunused\n");
    root(&["auth", "disable"], "");
    cluster.wait_ready().await;
}

/// Checks the leases of the fixtures, and their keys.
pub(crate) async fn check_leases(client: &Client) {
    let listed = client.leases().lease_leases(LeaseLeasesRequest {}).await.expect("the leases").into_inner().leases;
    let mut listed: Vec<i64> = listed.iter().map(|lease| lease.id).collect();
    listed.sort_unstable();
    assert_eq!(listed, [100, 200, 400]);
    for (id, ttl, key) in [(100, 3600, Some("/old/leased")), (200, 7200, Some("/leased")), (400, 1800, None)] {
        let found = client.leases().lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await;
        let found = found.expect("a lease").into_inner();
        assert_eq!((found.granted_ttl, found.keys), (ttl, key.map(Bytes::from).into_iter().collect()));
        assert!(found.ttl > ttl / 2, "lease {id} has {} seconds left", found.ttl);
    }
}

/// The put that creates a key.
pub(crate) fn creation(key: impl Into<Bytes>, value: impl Into<Bytes>, revision: i64, lease: i64) -> mvcc::Event {
    let (key, value, revision, lease) = (key.into(), value.into(), Revision(revision), LeaseId(lease));
    let kv = mvcc::KeyValue { key, value, create_revision: revision, mod_revision: revision, version: 1, lease };
    mvcc::Event { kind: mvcc::EventKind::Put, kv, prev_kv: None }
}

/// Writes a snapshot in etcd's format, at the revision of the last event.
pub(crate) fn write_etcd_file(
    path: &str,
    events: impl IntoIterator<Item = mvcc::Event>,
    mut metadata: etcd_files::Metadata,
) {
    let file = File::create_new(path).expect("a new file");
    let mut writer = etcd_files::Writer::new(&file);
    metadata.revision = Revision(1);
    for event in events {
        metadata.revision = event.kv.mod_revision;
        writer.push(&event).expect("an event");
    }
    writer.finish(&metadata).expect("a snapshot");
}
