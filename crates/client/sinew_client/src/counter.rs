//! A counter without conflicts: each concurrent writer adds to its own key.
//!
//! Invariant: the value is the sum of the decimal values of the keys directly below the prefix. Folding
//! keys preserves it.

use api::etcdserverpb::RangeRequest;
use bytes::Bytes;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::raw::requests::{joined, owned, random, read_prefix};
use crate::transaction::Transaction;

/// One in this many new writers folds the keys that former writers have left.
const WRITERS_PER_FOLD: u64 = 8;
/// The most keys that one transaction folds: more than are added between two folds.
const FOLDED_KEYS_MAX: usize = 32;
/// This many keys that were written last are not folded, because their writers may be active.
const RECENT_KEYS: usize = 128;
/// A task may change only a few keys, and a conflict uses up one of its attempts. So each new writer in a task folds
/// two random keys of the older half, once there are this many.
const TASK_KEYS_MAX: usize = 1000;

/// A number that many transactions can change concurrently.
#[derive(Debug, Clone)]
pub struct Counter {
    prefix: Bytes,
}

impl Counter {
    /// The counter that is stored under this prefix, such as `visits/`. A missing final `/` is added. Store
    /// no other key directly below it; those of a nested name, such as `visits/blog/`, do not count.
    pub fn new(prefix: impl AsRef<[u8]>) -> Self {
        let prefix = prefix.as_ref();
        Self { prefix: if prefix.ends_with(b"/") { owned(prefix) } else { joined(prefix, "/") } }
    }

    /// Adds to the counter when the transaction commits.
    pub async fn add(&self, tx: &mut Transaction, amount: i64) -> Result<(), Error> {
        let key = joined(&self.prefix, format!("{:016x}", tx.writer.id));
        let parts = match tx.get(&key).await? {
            Some(value) => vec![(key.clone(), value)],
            None if tx.is_of_task || random().is_multiple_of(WRITERS_PER_FOLD) => self.abandoned(tx).await?,
            None => Vec::new(),
        };
        let sum = self.sum(amount, &parts)?;
        for (part, _) in &parts {
            tx.delete(part);
        }
        tx.put(key, sum.to_string());
        Ok(())
    }

    /// The current value.
    pub async fn get(&self, client: &Client) -> Result<i64, Error> {
        self.sum(
            0,
            &client.list(&self.prefix).await?.into_iter().map(|pair| (pair.key, pair.value)).collect::<Vec<_>>(),
        )
    }

    /// The value within a transaction, which then conflicts with every concurrent addition.
    pub async fn get_in(&self, tx: &mut Transaction) -> Result<i64, Error> {
        self.sum(0, &tx.list(&self.prefix).await?)
    }

    /// Reads keys that have long been unchanged.
    async fn abandoned(&self, tx: &mut Transaction) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let mut pairs = tx.read_unguarded(RangeRequest { keys_only: true, ..read_prefix(&self.prefix) }).await?;
        pairs.retain(|pair| self.is_own(&pair.key));
        pairs.sort_by_key(|pair| pair.mod_revision);
        let folded = if !tx.is_of_task {
            &pairs[..pairs.len().saturating_sub(RECENT_KEYS).min(FOLDED_KEYS_MAX)]
        } else if pairs.len() >= TASK_KEYS_MAX {
            &pairs[(random() % (pairs.len() as u64 / 2)) as usize..][..2]
        } else {
            &[]
        };
        let keys: Vec<_> = folded.iter().map(|pair| pair.key.clone()).collect();
        let values = tx.get_many(&keys).await?;
        Ok(keys.into_iter().zip(values).filter_map(|(key, value)| Some((key, value?))).collect())
    }

    fn is_own(&self, key: &[u8]) -> bool {
        key.strip_prefix(&self.prefix[..]).is_some_and(|name| !name.contains(&b'/'))
    }

    fn sum(&self, amount: i64, parts: &[(Bytes, Bytes)]) -> Result<i64, Error> {
        let invalid =
            |problem| Error::new(ErrorKind::Invalid, format!("the counter {} {problem}", self.prefix.escape_ascii()));
        let mut sum = i128::from(amount);
        for (key, value) in parts.iter().filter(|(key, _)| self.is_own(key)) {
            let part = String::from_utf8_lossy(value).parse::<i64>();
            sum += i128::from(part.map_err(|_| invalid(format!("has no 64-bit integer in {}", key.escape_ascii())))?);
        }
        sum.try_into().map_err(|_| invalid("exceeds 64 bits".to_owned()))
    }
}
