//! Notifications of a changed cache or leader.
//!
//! Invariant: they report the latest state, and queue nothing, so a slow reader skips states and needs no more memory.

use std::collections::BTreeMap;
use std::time::Duration;

use api::mvccpb::KeyValue;
use bytes::Bytes;

use crate::cache::{Cache, Pairs, values};
use crate::client::Client;
use crate::error::Error;
use crate::raw::lock_queue;
use crate::raw::requests::{joined, owned};

/// The successive contents of a [`Cache`]. Like a clone, it keeps the cache current.
#[derive(Debug)]
pub struct Changes {
    cache: Cache,
    /// The version that was returned last.
    seen: Option<u64>,
}

/// The successive holders of a lock or an election. It continues after an outage, a compaction or a restore.
#[derive(Debug)]
pub struct Observer {
    name: Bytes,
    queue: Changes,
    holder: Option<KeyValue>,
}

impl Cache {
    /// Reports the current contents, and then their changes.
    pub fn changes(&self) -> Changes {
        Changes { cache: self.clone(), seen: None }
    }
}

impl Client {
    /// Reports the current holder of a lock or an election, and then each other holder or value.
    pub async fn observe(&self, name: impl AsRef<[u8]>) -> Result<Observer, Error> {
        let name = owned(name);
        let queue = self.cache(joined(&name, "/")).await?.changes();
        Ok(Observer { name, queue, holder: None })
    }
}

impl Changes {
    /// All keys and values: at once the first time, and later when they have changed. Cancel-safe.
    pub async fn next(&mut self) -> Result<BTreeMap<Bytes, Bytes>, Error> {
        self.cache.read_changed(&mut self.seen, values).await
    }
}

impl Observer {
    /// The key and value of the holder, if any: at once the first time, and later when they have changed. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        let is_first = self.queue.seen.is_none();
        loop {
            let holder = self.queue.cache.read_changed(&mut self.queue.seen, |pairs| holder(&self.name, pairs)).await?;
            if is_first || holder.as_ref().map(claim) != self.holder.as_ref().map(claim) {
                self.holder.clone_from(&holder);
                return Ok(holder);
            }
        }
    }

    /// Like [`Cache::age`]: during an outage, the holder may have changed unnoticed.
    pub fn age(&self) -> Duration {
        self.queue.cache.age()
    }
}

fn holder(name: &[u8], pairs: &Pairs) -> Option<KeyValue> {
    lock_queue::holder(name, pairs.values()).cloned()
}

const fn claim(holder: &KeyValue) -> (&Bytes, i64, &Bytes) {
    (&holder.key, holder.create_revision, &holder.value)
}
