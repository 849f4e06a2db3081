//! The objects of the parts `nodes` and `configmaps`, each with its last acknowledged write.
//!
//! Invariant: a write is conditional on the acknowledged version, so it cannot hide the loss of an earlier one. After a
//! failure, the object is read before it is written again. An annotation that counts the writes shows the outcome.

use std::sync::{Mutex, MutexGuard};

use prost::bytes::Bytes;

use super::connection::{Connection, Item, JSON, Metadata, PATCH, PROTOBUF, encode_configmap};

pub(super) const PODS_PER_NODE: usize = 6;
pub(super) const POD_NAMESPACES: usize = 30;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Kind {
    Node,
    Lease,
    Pod,
    ConfigMap,
}

/// All objects of one kind, indexed by their numbers.
pub(super) struct Objects {
    pub(super) kind: Kind,
    all: Vec<Mutex<Object>>,
}

pub(super) struct Object {
    kind: Kind,
    number: usize,
    pub(super) name: String,
    uid: String,
    /// The acknowledged resource version, which is empty until the object is created.
    pub(super) version: String,
    /// Empty, except in a `ConfigMap`.
    pub(super) content: Bytes,
    writes: u64,
    /// Whether a write that follows the acknowledged one has failed, and may be applied at any time.
    is_in_doubt: bool,
}

pub(super) enum Failure {
    /// A call failed, and the run continues.
    Call(String),
    /// An acknowledged write is lost, and the run ends.
    Loss(String),
}

impl Kind {
    pub(super) fn path(self, namespace: Option<&str>) -> String {
        let scope = namespace.map_or_default(|name| format!("namespaces/{name}/"));
        match self {
            Self::Node => "/api/v1/nodes".to_owned(),
            Self::Lease => "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases".to_owned(),
            Self::Pod => format!("/api/v1/{scope}pods"),
            Self::ConfigMap => "/api/v1/namespaces/default/configmaps".to_owned(),
        }
    }

    /// The prefix of the objects' keys in the store.
    pub(super) fn prefix(self) -> &'static str {
        match self {
            Self::Node => "/registry/minions/",
            Self::Lease => "/registry/leases/kube-node-lease/",
            Self::Pod => "/registry/pods/",
            Self::ConfigMap => "/registry/configmaps/default/",
        }
    }
}

impl Objects {
    /// Objects that are yet to be created.
    pub(super) fn new(kind: Kind, count: usize, content: impl Fn(usize) -> Bytes) -> Self {
        let stem = match kind {
            Kind::Node | Kind::Lease => "node",
            Kind::Pod => "web-7c9d8f6b54",
            Kind::ConfigMap => "config",
        };
        let object = |number| {
            let (name, uid, version) = (format!("{stem}-{number:07}"), String::new(), String::new());
            Object { kind, number, name, uid, version, content: content(number), writes: 0, is_in_doubt: false }
        };
        Self { kind, all: (0..count).map(object).map(Mutex::new).collect() }
    }

    pub(super) fn count(&self) -> usize {
        self.all.len()
    }

    /// Numbers wrap around.
    pub(super) fn lock(&self, number: usize) -> MutexGuard<'_, Object> {
        self.all[number % self.count()].lock().expect("a client does not panic")
    }
}

impl Object {
    /// Whether the object exists, and the outcome of all its writes is known.
    pub(super) fn is_settled(&self) -> bool {
        self.writes > 0 && !self.is_in_doubt
    }

    pub(super) fn key(&self) -> String {
        let scope = self.pod_namespace().map_or_default(|name| name + "/");
        format!("{}{scope}{}", self.kind.prefix(), self.name)
    }

    /// Whether `item` is the result of the last acknowledged write.
    pub(super) fn matches(&self, item: &Item) -> bool {
        item.metadata.version == self.version && item.entry.ends_with(&self.content)
    }

    /// Creates the object, or updates it as a kubelet does.
    pub(super) fn write(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        if self.is_in_doubt {
            self.read(connection)?;
        }
        let (method, path, content_type) = match (self.kind, self.writes) {
            (Kind::ConfigMap, 0) => ("POST", self.collection(), PROTOBUF),
            (_, 0) => ("POST", self.collection(), JSON),
            (Kind::ConfigMap, _) => ("PUT", self.path(), PROTOBUF),
            (Kind::Lease, _) => ("PUT", self.path(), JSON),
            (Kind::Node | Kind::Pod, _) => ("PATCH", self.path() + "/status", PATCH),
        };
        self.is_in_doubt = true;
        let item = connection.call(method, &path, content_type, &self.body()).map_err(Failure::Call)?;
        self.acknowledge(item.ok_or_else(|| Failure::Call(format!("{method} {path}: not found")))?);
        Ok(())
    }

    /// Checks the object in the store: a GET without a resource version bypasses the API server's cache.
    pub(super) fn read(&mut self, connection: &mut Connection) -> Result<(), Failure> {
        let next = (self.writes + 1).to_string();
        match connection.get::<Item>(&self.path()).map_err(Failure::Call)? {
            None if self.writes == 0 => {}
            Some(item) if self.matches(&item) => {}
            Some(item) if self.is_in_doubt && item.metadata.annotations.get("writes") == Some(&next) => {
                self.acknowledge(item);
            }
            found => {
                let (key, version, found) = (self.key(), &self.version, found.map(|item| item.metadata));
                return Err(Failure::Loss(format!("the write of {key} at version {version} is lost: found {found:?}")));
            }
        }
        Ok(())
    }

    fn acknowledge(&mut self, item: Item) {
        (self.uid, self.version) = (item.metadata.uid, item.metadata.version);
        self.writes += 1;
        self.is_in_doubt = false;
    }

    fn pod_namespace(&self) -> Option<String> {
        (self.kind == Kind::Pod).then(|| format!("team-{}", self.number % POD_NAMESPACES))
    }

    fn collection(&self) -> String {
        self.kind.path(self.pod_namespace().as_deref())
    }

    fn path(&self) -> String {
        format!("{}/{}", self.collection(), self.name)
    }

    /// The next write. Its UID prevents an update from creating a lost Lease again.
    fn body(&self) -> Vec<u8> {
        let (Self { name, uid, version, number, .. }, writes) = (self, self.writes + 1);
        let template = match (self.kind, self.writes) {
            (Kind::Lease, _) => include_str!("templates/lease.json"),
            (Kind::Node, 0) => include_str!("templates/node.json"),
            (Kind::Node, _) => include_str!("templates/node_status.json"),
            (Kind::Pod, 0) => include_str!("templates/pod.json"),
            (Kind::Pod, _) => include_str!("templates/pod_status.json"),
            (Kind::ConfigMap, _) => {
                let annotations = [("writes".to_owned(), writes.to_string())].into();
                let metadata = Metadata { name: name.clone(), uid: uid.clone(), version: version.clone(), annotations };
                return encode_configmap(metadata, self.content.clone());
            }
        };
        // Text and variables alternate.
        let parts = template.split('$').map(|part| match part {
            "name" => name.clone(),
            "uid" => uid.clone(),
            "version" => version.clone(),
            "writes" => writes.to_string(),
            "node" => format!("node-{:07}", number / PODS_PER_NODE),
            "address" => format!("127.1.{}.{}", number / 250, number % 250 + 1),
            "time" => format!("2026-01-01T{:02}:{:02}:{}0", writes / 360 % 24, writes / 6 % 60, writes % 6),
            text => text.to_owned(),
        });
        parts.collect::<String>().into_bytes()
    }
}
