//! Reports this member's load: hot and large keys, and connected clients.
//!
//! Invariant: every report goes through [`Inspector::report`]. It reveals keys and clients, so `access::rules` requires
//! the root role for the call.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::Fault;
use bytes::Bytes;
use mvcc::{RangeRequest, View};
use node::consistency::Recency;
use parking_lot::Mutex;
use placement::Reach;

use super::{BlockingReads, Shared, Views};
use crate::errors::Error;
use crate::shared::clients::{Caller, Clients};
use crate::shared::hot_prefixes::{Heat, HotPrefixes, prefix_of};
use crate::state::MemberState;
use crate::store::Stores;
use crate::watch::Publisher;

/// The maximum number of keys, and of bytes, that are read to estimate the stored size.
const SAMPLED_KEYS: usize = 4096;
const SAMPLED_BYTES: u64 = 64 * 1024 * 1024;
/// How long an estimate is cached.
const ESTIMATE_TTL: Duration = Duration::from_secs(60);
/// How many of the largest keys are remembered.
const LARGEST_KEYS: usize = 100;

/// A report of this member's load.
#[derive(Debug)]
pub(crate) struct Insight {
    pub(crate) all: Heat,
    /// The prefixes that rank highest by any measure.
    pub(crate) prefixes: Vec<(Vec<u8>, Heat, Size)>,
    pub(crate) stored: Arc<Stored>,
    pub(crate) connections: usize,
    pub(crate) callers: Vec<(IpAddr, Caller)>,
}

/// Keys, and the bytes of their latest versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Size {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}

/// An estimate of what is stored.
#[derive(Debug, Default)]
pub(crate) struct Stored {
    pub(crate) all: Size,
    pub(crate) keys_seen: u64,
    prefixes: BTreeMap<Vec<u8>, Size>,
    /// The largest first.
    pub(crate) largest: Vec<(Bytes, u64)>,
}

/// The cached estimate, and its time.
#[derive(Debug, Default)]
pub(crate) struct LastStored(Mutex<Option<(Instant, Arc<Stored>)>>);

/// Reports this member's load.
pub(crate) struct Inspector {
    last_stored: Arc<LastStored>,
    views: Arc<Views>,
    blocking: Arc<BlockingReads>,
    stores: Arc<Stores>,
    hot_prefixes: Arc<HotPrefixes>,
    clients: Arc<Clients>,
    publisher: Arc<Publisher>,
}

impl Inspector {
    pub(super) fn new(state: &MemberState, shared: &Shared, views: &Arc<Views>) -> Self {
        Self {
            last_stored: Arc::clone(&shared.last_stored),
            views: Arc::clone(views),
            blocking: Arc::clone(&shared.blocking),
            stores: Arc::clone(&state.stores),
            hot_prefixes: Arc::clone(&state.hot_prefixes),
            clients: Arc::clone(&state.clients),
            publisher: Arc::clone(&state.publisher),
        }
    }

    /// Reports the top `limit` entries of each list, by each of its measures.
    pub(crate) async fn report(&self, limit: usize) -> Result<Insight, Error> {
        let stored = self.stored().await?;
        let now = Instant::now();
        let (heat, all) = self.hot_prefixes.rates(now);
        let callers = self.clients.callers(now, &self.publisher.watches());
        Ok(Insight {
            all,
            prefixes: first_by_any(&heat, &stored.prefixes, limit),
            connections: self.clients.count(),
            callers: busiest(callers, limit),
            stored,
        })
    }

    async fn stored(&self) -> Result<Arc<Stored>, Error> {
        let last = || self.last_stored.0.lock();
        let known = last().clone();
        let before = match known {
            Some((at, stored)) if at.elapsed() < ESTIMATE_TTL => return Ok(stored),
            Some((_, stored)) => stored.largest.iter().map(|(key, _)| key.clone()).collect(),
            None => Vec::new(),
        };
        let candidates = [before, self.hot_prefixes.take_largest()].concat();
        let read_view = self.views.open_all(Recency::SERIALIZABLE).await?;
        let parts = self.stores.groups(Reach::All).len();
        let stored = self.blocking.read(read_view, move |view| estimate(view, parts, candidates)).await?;
        let stored = Arc::new(stored?);
        *last() = Some((Instant::now(), Arc::clone(&stored)));
        Ok(stored)
    }
}

/// Estimates what is stored. `candidates` are keys that may be among the largest, if they still exist.
fn estimate(view: &dyn View, parts: usize, candidates: Vec<Bytes>) -> Result<Stored, Fault> {
    let mut stored = Stored::default();
    let mut largest = BTreeMap::new();
    let sample = |view: &dyn View| mvcc::sample(view, SAMPLED_KEYS / parts, SAMPLED_BYTES / parts as u64);
    let samples = match view.stores() {
        [] => sample(view)?,
        stores => stores.iter().map(|store| sample(&**store)).collect::<Result<Vec<_>, _>>()?.concat(),
    };
    for sampled in samples {
        let size = Size { keys: sampled.stands_for, bytes: sampled.stands_for * sampled.bytes };
        stored.keys_seen += 1;
        for sum in [&mut stored.all, stored.prefixes.entry(prefix_of(&sampled.key).to_vec()).or_default()] {
            sum.keys += size.keys;
            sum.bytes += size.bytes;
        }
        largest.insert(sampled.key, sampled.bytes);
    }
    for key in candidates {
        if let Some(bytes) = size_of(view, &key)? {
            largest.insert(key, bytes);
        }
    }
    stored.largest = largest.into_iter().collect();
    stored.largest.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    stored.largest.truncate(LARGEST_KEYS);
    Ok(stored)
}

fn size_of(view: &dyn View, key: &Bytes) -> Result<Option<u64>, Fault> {
    let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
    match mvcc::range(view, &request) {
        Ok(found) => Ok(found.result.kvs.first().map(|kv| (kv.key.len() + kv.value.len()) as u64)),
        Err(mvcc::ReadError::Fault(fault)) => Err(fault),
        Err(error) => panic!("a read of {key:?} was rejected: {}", Error::from(error)),
    }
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
fn busiest(callers: BTreeMap<IpAddr, Caller>, limit: usize) -> Vec<(IpAddr, Caller)> {
    let mut callers: Vec<_> = callers.into_iter().collect();
    callers.sort_by(|(_, one), (_, other)| {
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
