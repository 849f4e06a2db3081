//! Merges the statistics of several members, for `sinew top` and the console.
//!
//! Each member reports the requests of its own clients, so rates are summed. Each member estimates the sizes of the
//! whole store, so the largest estimate is used.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::sinew::v1::{Caller, ClientLoad, LargeKey, Prefix, Stored, TopResponse};
use bytes::Bytes;

/// The statistics of all these members together, busiest first, with at most `limit` keys and addresses.
pub fn merge(responses: Vec<TopResponse>, limit: usize) -> TopResponse {
    let (mut merged, mut stored) = (TopResponse::default(), Stored::default());
    let mut prefixes = BTreeMap::<Bytes, Prefix>::new();
    let (mut largest, mut callers) = (BTreeMap::<Bytes, u64>::new(), BTreeMap::<String, Caller>::new());
    for response in responses {
        merged.reads_per_second += response.reads_per_second;
        merged.writes_per_second += response.writes_per_second;
        merged.connections += response.connections;
        merged.clients.extend(response.clients);
        for prefix in response.prefixes {
            let sum = prefixes.entry(prefix.prefix.clone()).or_default();
            sum.prefix = prefix.prefix;
            sum.reads_per_second += prefix.reads_per_second;
            sum.writes_per_second += prefix.writes_per_second;
            sum.written_bytes_per_second += prefix.written_bytes_per_second;
            (sum.keys, sum.bytes) = (sum.keys, sum.bytes).max((prefix.keys, prefix.bytes));
        }
        let estimate = response.stored.unwrap_or_default();
        for found in &estimate.largest {
            let known = largest.entry(found.key.clone()).or_default();
            *known = found.bytes.max(*known);
        }
        if estimate.keys >= stored.keys {
            stored = estimate;
        }
        for caller in response.callers {
            let sum = callers.entry(caller.address.clone()).or_default();
            sum.address = caller.address;
            sum.connections += caller.connections;
            sum.calls_per_second += caller.calls_per_second;
            sum.watches += caller.watches;
        }
    }
    let heat = |prefix: &Prefix| prefix.reads_per_second + prefix.writes_per_second;
    merged.prefixes = prefixes.into_values().collect();
    merged.prefixes.sort_by(|one, other| heat(other).total_cmp(&heat(one)).then(other.bytes.cmp(&one.bytes)));
    stored.largest = largest.into_iter().map(|(key, bytes)| LargeKey { key, bytes }).collect();
    stored.largest.sort_by_key(|found| Reverse(found.bytes));
    stored.largest.truncate(limit);
    merged.callers = callers.into_values().collect();
    merged.callers.sort_by(|one, other| other.calls_per_second.total_cmp(&one.calls_per_second));
    merged.callers.truncate(limit);
    TopResponse { stored: Some(stored), clients: ClientLoad::busiest(merged.clients, limit), ..merged }
}
