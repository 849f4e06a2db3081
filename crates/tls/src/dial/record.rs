//! What is known about one name: its addresses, the order in which to try them, and the state of its lookups.
//!
//! Invariant: only a successful lookup adds or removes an address. This module performs no IO and reads no clock.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A lookup that takes this long is reported as slow.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);
/// Further addresses of a name are ignored.
const ADDRESSES_MAX: usize = 64;

/// What is wrong with the lookups of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Problem {
    Slow,
    Failed(String),
}

#[derive(Debug, Default)]
pub(super) struct Record {
    /// In the order in which they are tried.
    addresses: Vec<SocketAddr>,
    /// The address of the last connection, unless it has failed since.
    connected: Option<SocketAddr>,
    /// When the lookup in progress began.
    running_since: Option<Instant>,
    /// The problem of the last complete lookup.
    problem: Option<Problem>,
}

impl Record {
    pub(super) fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    pub(super) const fn running_since(&self) -> Option<Instant> {
        self.running_since
    }

    /// While no address is known, a lookup of any duration is what a caller waits for.
    pub(super) fn problem(&self, now: Instant) -> Option<Problem> {
        let is_late = |since| self.addresses.is_empty() || now.duration_since(since) >= SLOW_LOOKUP;
        self.problem.clone().or_else(|| self.running_since.is_some_and(is_late).then_some(Problem::Slow))
    }

    /// Returns whether the caller must perform a lookup, because none is in progress.
    pub(super) fn maybe_begin_lookup(&mut self, now: Instant) -> bool {
        let is_idle = self.running_since.is_none();
        self.running_since.get_or_insert(now);
        is_idle
    }

    /// Known addresses keep their order, since the resolver would put a dead one first again.
    pub(super) fn on_lookup(&mut self, now: Instant, result: Result<Vec<SocketAddr>, String>) {
        let is_slow = self.running_since.take().is_some_and(|since| now.duration_since(since) >= SLOW_LOOKUP);
        self.problem = match result {
            Err(reason) => Some(Problem::Failed(reason)),
            Ok(found) if found.is_empty() => Some(Problem::Failed(String::from("the name has no address"))),
            Ok(found) => {
                self.addresses.retain(|known| found.contains(known));
                for address in found {
                    if self.addresses.len() < ADDRESSES_MAX && !self.addresses.contains(&address) {
                        self.addresses.push(address);
                    }
                }
                is_slow.then_some(Problem::Slow)
            }
        };
    }

    /// Moves `address` to the front.
    pub(super) fn on_connected(&mut self, address: SocketAddr) {
        self.connected = Some(address);
        self.addresses.sort_by_key(|known| *known != address);
    }

    /// Moves `address` to the end.
    pub(super) fn demote(&mut self, address: SocketAddr) {
        self.connected.take_if(|connected| *connected == address);
        self.addresses.sort_by_key(|known| *known == address);
    }

    /// Demotes the address of the last connection, once. A report that arrives after the next connection demotes a
    /// healthy address, which costs one failed attempt.
    pub(super) fn rotate(&mut self) {
        if let Some(address) = self.connected {
            self.demote(address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], number))
    }

    fn found(record: &mut Record, numbers: &[u16]) {
        record.on_lookup(Instant::now(), Ok(numbers.iter().copied().map(address).collect()));
    }

    #[track_caller]
    fn check(record: &Record, expected: &[u16]) {
        assert_eq!(record.addresses().iter().map(SocketAddr::port).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn only_a_successful_lookup_changes_the_addresses() {
        let mut record = Record::default();
        found(&mut record, &[1, 2, 1]);
        record.on_lookup(Instant::now(), Err("down".into()));
        assert_eq!(record.problem(Instant::now()), Some(Problem::Failed("down".into())));
        found(&mut record, &[]);
        check(&record, &[1, 2]);
        found(&mut record, &[3, 2]);
        record.on_connected(address(1));
        check(&record, &[2, 3]);
        assert_eq!(record.problem(Instant::now()), None);
        found(&mut record, &(0..1000).collect::<Vec<_>>());
        assert_eq!(record.addresses().len(), ADDRESSES_MAX);
    }

    #[test]
    fn an_address_stays_first_until_it_fails() {
        let mut record = Record::default();
        found(&mut record, &[1, 2, 3]);
        record.demote(address(1));
        record.on_connected(address(3));
        found(&mut record, &[1, 2, 3]);
        check(&record, &[3, 2, 1]);
        for _ in 0..2 {
            record.rotate();
            check(&record, &[2, 1, 3]);
        }
    }

    #[test]
    fn lookups_are_slow_until_one_is_fast() {
        let mut record = Record::default();
        let start = Instant::now();
        let late = start + SLOW_LOOKUP;
        assert!(record.maybe_begin_lookup(start));
        assert_eq!(record.problem(start), Some(Problem::Slow), "no address is known");
        assert!(!record.maybe_begin_lookup(late));
        record.on_lookup(late, Ok(vec![address(1)]));
        check(&record, &[1]);
        assert!(record.maybe_begin_lookup(late));
        assert_eq!(record.problem(late), Some(Problem::Slow));
        record.on_lookup(late, Ok(vec![address(1)]));
        assert!(record.maybe_begin_lookup(late));
        assert_eq!(record.problem(late), None);
        assert_eq!(record.problem(late + SLOW_LOOKUP), Some(Problem::Slow));
    }
}
