//! What the tests of imports share: standby clusters, and a model of the store that they import from.

use std::collections::BTreeMap;

use api::mvccpb::event::EventType;
use api::mvccpb::{Event, KeyValue};
use api::sinew::v1::import_client::ImportClient;
use api::sinew::v1::{ImportChangesRequest, ImportFinishRequest, ImportStatusRequest, ImportStatusResponse};
use bytes::Bytes;
use tonic::transport::Channel;

use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::migrate::standby_of;
use crate::support::scenario::{eventually, seed};

/// The prefix of all keys of a [`Source`].
pub(crate) const PREFIX: &str = "d";
/// The keys are in so many directories, which are spread over the partitions.
const DIRECTORIES: u64 = 16;

/// Starts a standby from the snapshot of an empty store. `layout` has flags that both `restore` and `serve` accept.
pub(crate) async fn standby(size: usize, layout: &[&str]) -> Cluster {
    standby_of(&Cluster::start_with(1, &["--partitions=1"]).await, size, layout).await
}

impl Client {
    pub(crate) fn import(&self) -> ImportClient<Channel> {
        ImportClient::new(self.channel())
    }

    pub(crate) async fn import_status(&self) -> ImportStatusResponse {
        let status = || async { self.import().status(ImportStatusRequest::default()).await.map_err(|e| e.to_string()) };
        eventually("the status of the import", status).await.into_inner()
    }

    /// Imports changes, with retries, and returns the cursor.
    pub(crate) async fn import_changes(&self, changes: &ImportChangesRequest) -> i64 {
        let attempt = || async { self.import().changes(changes.clone()).await.map_err(|status| status.to_string()) };
        eventually("a batch is imported", attempt).await.into_inner().cursor
    }

    pub(crate) async fn finish_import(&self, cursor: i64) {
        self.import().finish(ImportFinishRequest { cursor }).await.expect("the import is finished");
    }
}

/// The history of a store that began empty.
pub(crate) struct Source {
    pub(crate) events: Vec<Event>,
    pub(crate) revision: i64,
    pairs: BTreeMap<Bytes, KeyValue>,
    prng: base::Prng,
}

impl Source {
    pub(crate) fn new(scenario: u64) -> Self {
        Self { events: Vec::new(), revision: 1, pairs: BTreeMap::new(), prng: seed(scenario) }
    }

    /// Puts these keys at the next revision.
    pub(crate) fn put(&mut self, keys: &[String], lease: i64) -> ImportChangesRequest {
        self.batch(|source| {
            source.revision += 1;
            keys.iter().for_each(|key| source.put_one(key.clone().into(), lease));
        })
    }

    /// Makes so many revisions, each of which puts or deletes keys in up to three directories.
    pub(crate) fn random(&mut self, revisions: usize) -> ImportChangesRequest {
        self.batch(|source| (0..revisions).for_each(|_| source.random_revision()))
    }

    /// Leaves so many revisions unused, as a source with several partitions does.
    pub(crate) fn skip(&mut self, revisions: i64) -> ImportChangesRequest {
        self.batch(|source| source.revision += revisions)
    }

    /// The pairs at a revision.
    pub(crate) fn at(&self, revision: i64) -> Vec<KeyValue> {
        let mut pairs = BTreeMap::new();
        for event in &self.events {
            let pair = event.kv.as_ref().expect("every event has a key");
            match event.r#type() {
                _ if pair.mod_revision > revision => break,
                EventType::Put => pairs.insert(&pair.key, pair),
                EventType::Delete => pairs.remove(&pair.key),
            };
        }
        pairs.into_values().cloned().collect()
    }

    fn batch(&mut self, write: impl FnOnce(&mut Self)) -> ImportChangesRequest {
        let (after, first) = (self.revision, self.events.len());
        write(self);
        ImportChangesRequest { after, through: self.revision, events: self.events[first..].to_vec(), offset: 0 }
    }

    fn random_revision(&mut self) {
        self.revision += 1;
        let first = self.prng.below(DIRECTORIES);
        for directory in first..=first + self.prng.below(3) {
            let key = Bytes::from(format!("{PREFIX}{:02}/k", directory % DIRECTORIES));
            if self.prng.below(4) == 0 && self.pairs.remove(&key).is_some() {
                let kv = Some(KeyValue { key, mod_revision: self.revision, ..KeyValue::default() });
                self.events.push(Event { r#type: EventType::Delete.into(), kv, prev_kv: None });
            } else {
                self.put_one(key, 0);
            }
        }
    }

    fn put_one(&mut self, key: Bytes, lease: i64) {
        let (create_revision, version) =
            self.pairs.get(&key).map_or((self.revision, 1), |old| (old.create_revision, old.version + 1));
        let value = self.revision.to_string().into();
        let pair = KeyValue { key: key.clone(), create_revision, mod_revision: self.revision, version, value, lease };
        self.events.push(Event { r#type: EventType::Put.into(), kv: Some(pair.clone()), prev_kv: None });
        self.pairs.insert(key, pair);
    }
}

/// Events by revision and key. Partitions do not keep the order of keys within a revision.
pub(crate) fn sorted(events: &[Event]) -> Vec<Event> {
    let mut events = events.to_vec();
    events.sort_by_key(|event| event.kv.as_ref().map(|pair| (pair.mod_revision, pair.key.clone())));
    events
}
