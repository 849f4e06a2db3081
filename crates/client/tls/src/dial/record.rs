//! What is known about one name: its addresses, the order in which to try them, and the state of its lookups.
//!
//! Invariant: an address that no current lookup has confirmed is offered only to a caller that can recognize the
//! server. This module performs no IO and reads no clock.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A lookup that takes this long is reported as slow.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);
/// The result of a lookup stays current for as long as the lookup took, up to this. Otherwise a caller whose timeout is
/// shorter than every lookup could miss each result.
const CURRENT_MAX: Duration = Duration::from_secs(10);
/// Further addresses of a name are ignored.
const ADDRESSES_MAX: usize = 64;

/// How a caller recognizes its server. A remembered address may have been given to another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verification {
    /// It cannot, so it waits for the lookup.
    None,
    /// Its handshake identifies the server.
    Handshake,
    /// It calls [`check_history`](super::check_history) before it sends anything else.
    HistoryId,
}

/// Where an address comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// A current lookup, or the user.
    Confirmed,
    /// An earlier lookup.
    Remembered,
}

/// Why a lookup has returned no address.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The name does not exist, or has no address.
    Absent(String),
    /// The resolver has failed, which says nothing about the name.
    Unavailable(String),
}

/// What is wrong with the lookups of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Problem {
    Slow,
    Failed(String),
}

#[derive(Debug, Default)]
pub(super) struct Record {
    /// Within each family, in the order in which they are tried.
    addresses: Vec<SocketAddr>,
    /// The address of the last connection, unless it has failed since.
    connected: Option<SocketAddr>,
    /// When the lookup in progress began.
    running_since: Option<Instant>,
    /// Present if the last complete lookup has succeeded.
    confirmation: Option<Confirmation>,
    /// The problem of the last complete lookup.
    problem: Option<Problem>,
    /// The history ID that a server has last reported at a confirmed address.
    history: Option<Vec<u8>>,
}

#[derive(Debug, Clone, Copy)]
struct Confirmation {
    at: Instant,
    current_until: Instant,
}

impl Record {
    /// In the order in which they are tried.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        interleaved(&self.addresses)
    }

    /// The origin of the addresses for a caller that has waited since `requested_at`; `None` if it may not use them.
    pub(super) fn origin(&self, verification: Verification, requested_at: Instant) -> Option<Origin> {
        let can_verify = match verification {
            Verification::None => false,
            Verification::Handshake => true,
            Verification::HistoryId => self.history.is_some(),
        };
        match self.confirmation {
            Some(confirmation) if confirmation.at >= requested_at => Some(Origin::Confirmed),
            _ if can_verify && !self.addresses.is_empty() => Some(Origin::Remembered),
            Some(confirmation) if confirmation.current_until > requested_at => Some(Origin::Confirmed),
            _ => None,
        }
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

    pub(super) fn on_lookup(&mut self, now: Instant, result: Result<Vec<SocketAddr>, Failure>) {
        let duration = now.duration_since(self.running_since.take().unwrap_or(now));
        self.confirmation = None;
        match result {
            Err(Failure::Unavailable(reason)) => self.problem = Some(Problem::Failed(reason)),
            Err(Failure::Absent(reason)) => self.on_absent(reason),
            Ok(found) if found.is_empty() => self.on_absent(String::from("the name has no address")),
            Ok(found) => {
                self.replace_addresses(&found);
                self.confirmation = Some(Confirmation { at: now, current_until: now + duration.min(CURRENT_MAX) });
                self.problem = (duration >= SLOW_LOOKUP).then_some(Problem::Slow);
            }
        }
    }

    fn on_absent(&mut self, reason: String) {
        *self = Self { problem: Some(Problem::Failed(reason)), ..Self::default() };
    }

    /// Known addresses keep their order, since the resolver would put a dead one first again.
    fn replace_addresses(&mut self, found: &[SocketAddr]) {
        self.addresses.retain(|known| found.contains(known));
        // The limit must not exclude a whole family.
        for address in interleaved(found) {
            if self.addresses.len() < ADDRESSES_MAX && !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
        }
    }

    /// Returns whether a server that has reported this history ID may be used. If not, only a lookup can show whether
    /// the name has moved to that server, so the next caller waits for one.
    pub(super) fn on_history(&mut self, origin: Origin, reported: Option<&[u8]>) -> bool {
        match origin {
            Origin::Confirmed => {
                self.history = reported.map(<[u8]>::to_vec);
                true
            }
            Origin::Remembered if reported.is_some() && reported == self.history.as_deref() => true,
            Origin::Remembered => {
                self.history = None;
                self.confirmation = None;
                false
            }
        }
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

/// Alternates between IPv6 and IPv4, starting with the first address, so that a broken family costs only one attempt
/// (RFC 8305, section 4).
fn interleaved(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let Some(first) = addresses.first() else { return Vec::new() };
    let (preferred, mut other): (VecDeque<SocketAddr>, VecDeque<SocketAddr>) =
        addresses.iter().partition(|address| address.is_ipv4() == first.is_ipv4());
    let mut ordered = Vec::with_capacity(addresses.len());
    for address in preferred {
        ordered.push(address);
        ordered.extend(other.pop_front());
    }
    ordered.extend(other);
    ordered
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const CONFIRMED: Option<Origin> = Some(Origin::Confirmed);
    const REMEMBERED: Option<Origin> = Some(Origin::Remembered);

    /// A record whose lookup has taken `duration`, and the time at which it has ended.
    fn looked_up(duration: Duration) -> (Record, Instant) {
        let mut record = Record::default();
        let start = Instant::now();
        record.maybe_begin_lookup(start);
        record.on_lookup(start + duration, Ok(vec![address(1)]));
        (record, start + duration)
    }

    /// For callers with no verification, with a handshake, and with the history ID.
    fn origins(record: &Record, requested_at: Instant) -> [Option<Origin>; 3] {
        [Verification::None, Verification::Handshake, Verification::HistoryId]
            .map(|verification| record.origin(verification, requested_at))
    }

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
    fn only_a_caller_that_can_recognize_its_server_gets_remembered_addresses() {
        let (mut record, now) = looked_up(Duration::ZERO);
        assert_eq!(origins(&record, now), [CONFIRMED; 3]);
        assert_eq!(origins(&record, now + SECOND), [None, REMEMBERED, None]);
        assert!(record.on_history(Origin::Confirmed, Some(b"7")));
        record.on_lookup(now + SECOND, Err(Failure::Unavailable("down".into())));
        assert_eq!(origins(&record, now + SECOND), [None, REMEMBERED, REMEMBERED]);
    }

    #[test]
    fn a_deleted_name_loses_its_addresses() {
        for result in [Err(Failure::Absent("deleted".into())), Ok(Vec::new())] {
            let (mut record, now) = looked_up(SECOND);
            assert!(record.on_history(Origin::Confirmed, Some(b"7")));
            record.on_lookup(now, result);
            check(&record, &[]);
            assert_eq!(origins(&record, now), [None; 3]);
        }
    }

    #[test]
    fn a_late_result_is_current_for_as_long_as_its_lookup_took() {
        let (record, now) = looked_up(5 * SECOND);
        assert_eq!(origins(&record, now + 4 * SECOND), [CONFIRMED, REMEMBERED, CONFIRMED]);
        assert_eq!(origins(&record, now + 5 * SECOND), [None, REMEMBERED, None]);
        let (record, now) = looked_up(2 * CURRENT_MAX);
        assert_eq!(origins(&record, now + CURRENT_MAX), [None, REMEMBERED, None]);
    }

    #[test]
    fn another_history_at_a_remembered_address_is_refused_until_a_lookup_confirms_it() {
        for other in [Some(&b"8"[..]), None] {
            let (mut record, now) = looked_up(5 * SECOND);
            assert!(record.on_history(Origin::Confirmed, Some(b"7")));
            assert!(record.on_history(Origin::Remembered, Some(b"7")));
            assert!(!record.on_history(Origin::Remembered, other));
            assert!(!record.on_history(Origin::Remembered, other));
            assert_eq!(record.origin(Verification::HistoryId, now + SECOND), None);
            record.on_lookup(now + SECOND, Ok(vec![address(1)]));
            assert_eq!(record.origin(Verification::HistoryId, now + SECOND), CONFIRMED);
            assert!(record.on_history(Origin::Confirmed, other));
        }
    }

    #[test]
    fn the_second_address_is_of_the_other_family() {
        for count in [9u16, 1000] {
            let mut record = Record::default();
            let ipv6 = (2..2 + count).map(|port| SocketAddr::from((Ipv6Addr::LOCALHOST, port)));
            record.on_lookup(Instant::now(), Ok(ipv6.chain([address(1)]).collect()));
            assert_eq!(record.addresses()[1], address(1));
            record.demote(address(1));
            assert_eq!(record.addresses()[1], address(1));
            assert_eq!(record.addresses().len(), ADDRESSES_MAX.min(usize::from(count) + 1));
        }
    }

    #[test]
    fn a_failure_of_the_resolver_changes_no_address() {
        let mut record = Record::default();
        found(&mut record, &[1, 2, 1]);
        record.on_lookup(Instant::now(), Err(Failure::Unavailable("down".into())));
        assert_eq!(record.problem(Instant::now()), Some(Problem::Failed("down".into())));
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
