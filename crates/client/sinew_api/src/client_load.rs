//! Adds up and ranks the load of clients, in the same way for one member, for `sinew top` and for the console.

use std::collections::{BTreeMap, BTreeSet};

use crate::sinew::v1::{ClientLoad, MethodLoad};

/// The figures by which clients are ranked.
const MEASURES: [fn(&ClientLoad) -> f64; 3] = [
    ClientLoad::calls_per_second,
    |load| load.received_bytes_per_second + load.sent_bytes_per_second,
    |load| load.waiting_per_second + load.queued as f64,
];

impl ClientLoad {
    /// The calls of all methods.
    #[must_use]
    pub fn calls_per_second(&self) -> f64 {
        self.methods.iter().fold(0.0, |sum, method| sum + method.calls_per_second)
    }

    /// The average time that a call has waited for its turn or for a rate limit.
    #[must_use]
    pub fn wait_ms(&self) -> f64 {
        let calls = self.calls_per_second();
        if calls > 0.0 { 1e3 * self.waiting_per_second / calls } else { 0.0 }
    }

    /// Adds up the loads of each client, and keeps the first `limit` by calls, by bytes and by waiting. The client with
    /// the largest shares of these comes first.
    #[must_use]
    pub fn busiest(loads: impl IntoIterator<Item = Self>, limit: usize) -> Vec<Self> {
        let mut by_client = BTreeMap::<_, Self>::new();
        for load in loads {
            let named = || Self { user: load.user.clone(), address: load.address.clone(), ..Self::default() };
            by_client.entry((load.user.clone(), load.address.clone())).or_insert_with(named).add(&load);
        }
        let loads: Vec<_> = by_client.into_values().collect();
        let (mut kept, mut shares) = (BTreeSet::new(), vec![0.0; loads.len()]);
        for measure in MEASURES {
            let mut ranked: Vec<_> = loads.iter().map(measure).zip(0..).filter(|(value, _)| *value > 0.0).collect();
            let total: f64 = ranked.iter().map(|(value, _)| value).sum();
            ranked.sort_by(|one, other| other.0.total_cmp(&one.0));
            ranked.iter().for_each(|(value, at): &(f64, usize)| shares[*at] += value / total);
            kept.extend(ranked.iter().take(limit).map(|(_, at)| *at));
        }
        let mut kept: Vec<_> = kept.into_iter().collect();
        kept.sort_by(|one, other| f64::total_cmp(&shares[*other], &shares[*one]));
        kept.into_iter().map(|at| loads[at].clone()).collect()
    }

    fn add(&mut self, other: &Self) {
        self.received_bytes_per_second += other.received_bytes_per_second;
        self.sent_bytes_per_second += other.sent_bytes_per_second;
        self.queued = self.queued.saturating_add(other.queued);
        self.waiting_per_second += other.waiting_per_second;
        for method in &other.methods {
            match self.methods.iter_mut().find(|known| known.name == method.name) {
                Some(known) => known.calls_per_second += method.calls_per_second,
                None => self.methods.push(MethodLoad::clone(method)),
            }
        }
        self.methods.sort_by(|one, other| other.calls_per_second.total_cmp(&one.calls_per_second));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(user: &str, calls_per_second: f64, sent_bytes_per_second: f64, queued: u64) -> ClientLoad {
        let methods = vec![MethodLoad { name: "KV/Range".into(), calls_per_second }];
        ClientLoad { user: user.into(), methods, sent_bytes_per_second, queued, ..ClientLoad::default() }
    }

    #[test]
    fn a_client_with_few_but_expensive_calls_is_listed_first() {
        let loads = [
            load("busy", 600.0, 1e3, 0),
            load("quiet", 9.0, 1e3, 0),
            load("lists", 2.0, 1e7, 50),
            load("busy", 400.0, 1e3, 0),
        ];
        assert_eq!(ClientLoad::busiest(loads, 1), [load("lists", 2.0, 1e7, 50), load("busy", 1000.0, 2e3, 0)]);
    }
}
