//! Reports this member's load, which is its hot keys and connected clients, and what the whole store holds.
//!
//! Invariant: every report and sample comes from [`Inspector`]. They reveal keys and clients, so `api::methods`
//! requires the root role for the calls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::sinew::v1::{Caller, ClientLoad};
use bytes::Bytes;
use mvcc::Sampled;
use parking_lot::Mutex;

use super::Inspection;
use crate::errors::Error;
use crate::shared::hot_prefixes::{Heat, prefix_of};
use crate::state::MemberState;

/// How long an estimate is cached.
const ESTIMATE_TTL: Duration = Duration::from_secs(60);
/// How many of the largest keys are remembered.
const LARGEST_KEYS: usize = 100;
/// A store below this size is sampled for each request for advice. That is cheap, and it may be filling quickly.
const SMALL_STORE_BYTES_MAX: u64 = 8 << 20;
/// How much of each sampled key is remembered.
const SAMPLED_KEY_BYTES_MAX: usize = 256;

/// A report of this member's load.
#[derive(Debug)]
pub struct Insight {
    /// The load of all keys together.
    pub all: Heat,
    /// The prefixes that rank highest by any measure.
    pub prefixes: Vec<(Vec<u8>, Heat, Size)>,
    /// An estimate of what is stored.
    pub stored: Arc<Stored>,
    /// The number of open client connections.
    pub connections: usize,
    /// The clients, by IP address.
    pub callers: Vec<Caller>,
    /// The clients, by user and address.
    pub clients: Vec<ClientLoad>,
}

/// Keys, and the bytes of their latest versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Size {
    /// The number of keys.
    pub keys: u64,
    /// Their size.
    pub bytes: u64,
}

/// An estimate of what is stored.
#[derive(Debug, Default)]
pub struct Stored {
    /// The size of all keys together.
    pub all: Size,
    /// The number of keys that the estimate examined.
    pub keys_seen: u64,
    prefixes: BTreeMap<Vec<u8>, Size>,
    /// The sampled keys, each with the bytes that it represents.
    sample: Vec<(Vec<u8>, u64)>,
    /// The largest first.
    pub largest: Vec<(Bytes, u64)>,
}

/// The cached estimate, and its time.
#[derive(Debug, Default)]
pub(crate) struct LastStored(Mutex<Option<(Instant, Arc<Stored>)>>);

/// Reports this member's load.
pub struct Inspector {
    pub(super) state: Arc<MemberState>,
    pub(super) last_stored: Arc<LastStored>,
    pub(super) inspection: Arc<Inspection>,
}

impl Inspector {
    /// Reports the top `limit` entries of each list, by each of its measures. With `clients_only`, it samples no keys.
    pub async fn report(&self, limit: usize, clients_only: bool) -> Result<Insight, Error> {
        let stored = if clients_only { Arc::default() } else { self.stored().await? };
        let now = Instant::now();
        let (heat, all) = self.state.hot_prefixes.rates(now);
        let (clients, callers) = self.state.clients.loads(now, &self.state.publisher.watches());
        Ok(Insight {
            all,
            prefixes: first_by_any(&heat, &stored.prefixes, limit),
            connections: self.state.clients.count(),
            callers: busiest(callers, limit),
            clients: ClientLoad::busiest(clients, limit),
            stored,
        })
    }

    /// A sample of the keys, each with the bytes that it represents. Long keys are truncated.
    pub async fn sample(&self) -> Result<Vec<(Vec<u8>, u64)>, Error> {
        let is_large = |stored: &Stored| stored.all.bytes >= SMALL_STORE_BYTES_MAX;
        let last = self.last_stored.0.lock().clone();
        if last.is_some_and(|(_, stored)| is_large(&stored)) {
            return Ok(self.stored().await?.sample.clone());
        }
        let stored = Arc::new(estimate(self.inspection.sample(Vec::new()).await?));
        if is_large(&stored) {
            *self.last_stored.0.lock() = Some((Instant::now(), Arc::clone(&stored)));
        }
        Ok(stored.sample.clone())
    }

    async fn stored(&self) -> Result<Arc<Stored>, Error> {
        let last = || self.last_stored.0.lock();
        let known = last().clone();
        let before = match known {
            Some((at, stored)) if at.elapsed() < ESTIMATE_TTL => return Ok(stored),
            Some((_, stored)) => stored.largest.iter().map(|(key, _)| key.clone()).collect(),
            None => Vec::new(),
        };
        let candidates = [before, self.state.hot_prefixes.take_largest()].concat();
        let stored = Arc::new(estimate(self.inspection.sample(candidates).await?));
        *last() = Some((Instant::now(), Arc::clone(&stored)));
        Ok(stored)
    }
}

/// Estimates what is stored. A key that represents none was not sampled, and only competes for the largest.
fn estimate(sample: Vec<Sampled>) -> Stored {
    let mut stored = Stored::default();
    let mut largest = BTreeMap::new();
    for Sampled { key, bytes, stands_for } in sample {
        if stands_for > 0 {
            stored.keys_seen += 1;
            stored
                .sample
                .push((key[..key.len().min(SAMPLED_KEY_BYTES_MAX)].to_vec(), stands_for.saturating_mul(bytes)));
            for sum in [&mut stored.all, stored.prefixes.entry(prefix_of(&key).to_vec()).or_default()] {
                sum.keys = sum.keys.saturating_add(stands_for);
                sum.bytes = sum.bytes.saturating_add(stands_for.saturating_mul(bytes));
            }
        }
        largest.insert(key, bytes);
    }
    stored.largest = largest.into_iter().collect();
    stored.largest.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    stored.largest.truncate(LARGEST_KEYS);
    stored
}

/// A measure by which prefixes are ranked.
type Measure<'a> = &'a dyn Fn(&Vec<u8>) -> f64;

/// The prefixes that are among the top `limit` by reads, writes, written bytes or stored bytes.
fn first_by_any(
    heat: &BTreeMap<Vec<u8>, Heat>,
    sizes: &BTreeMap<Vec<u8>, Size>,
    limit: usize,
) -> Vec<(Vec<u8>, Heat, Size)> {
    let heat_of = |prefix: &Vec<u8>| heat.get(prefix).copied().unwrap_or_default();
    let size_of = |prefix: &Vec<u8>| sizes.get(prefix).copied().unwrap_or_default();
    let measures: [Measure<'_>; 4] = [
        &|prefix| heat_of(prefix).reads,
        &|prefix| heat_of(prefix).writes,
        &|prefix| heat_of(prefix).written_bytes,
        &|prefix| size_of(prefix).bytes as f64,
    ];
    let all: BTreeSet<&Vec<u8>> = heat.keys().chain(sizes.keys()).collect();
    let mut chosen = BTreeSet::new();
    for measure in measures {
        let mut ranked: Vec<_> =
            all.iter().map(|prefix| (measure(prefix), *prefix)).filter(|(measure, _)| *measure > 0.0).collect();
        ranked.sort_by(|one, other| other.0.total_cmp(&one.0));
        chosen.extend(ranked.into_iter().take(limit).map(|(_, prefix)| prefix));
    }
    let mut first: Vec<_> =
        chosen.into_iter().map(|prefix| (prefix.clone(), heat_of(prefix), size_of(prefix))).collect();
    first.sort_by(|(_, one, _), (_, other, _)| (other.reads + other.writes).total_cmp(&(one.reads + one.writes)));
    first
}

/// The clients with the highest call rate, then those with the most watches.
fn busiest(mut callers: Vec<Caller>, limit: usize) -> Vec<Caller> {
    callers.sort_by(|one, other| {
        other.calls_per_second.total_cmp(&one.calls_per_second).then(other.watches.cmp(&one.watches))
    });
    callers.truncate(limit);
    callers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_reported_if_it_ranks_first_by_any_measure() {
        let heat = |reads, writes, written_bytes| Heat { reads, writes, written_bytes };
        let named = |name: &str| name.as_bytes().to_vec();
        let heats = BTreeMap::from([
            (named("read"), heat(9.0, 0.0, 0.0)),
            (named("written"), heat(1.0, 5.0, 50.0)),
            (named("fat"), heat(0.0, 1.0, 5000.0)),
            (named("dull"), heat(2.0, 1.0, 10.0)),
        ]);
        let size = |bytes| Size { keys: 1, bytes };
        let sizes = BTreeMap::from([(named("stored"), size(70)), (named("read"), size(60)), (named("dull"), size(1))]);
        let reported = |limit| -> Vec<String> {
            let first = first_by_any(&heats, &sizes, limit);
            first.into_iter().map(|(prefix, _, _)| String::from_utf8(prefix).expect("text")).collect()
        };
        assert_eq!(reported(1), ["read", "written", "fat", "stored"]);
        assert_eq!(reported(9).len(), 5);
        let first = first_by_any(&heats, &sizes, 1);
        assert_eq!((first[0].1.reads, first[0].2.bytes), (9.0, 60), "every measure of the prefix is reported");
    }
}
