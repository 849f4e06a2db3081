//! How recent an edge's copy is, and so which reads it may serve. Pure: the time is an argument.
//!
//! A *confirmation* is a linearizable read of the upstream's revision, completed when the cursor has reached that
//! revision. The copy then has every write that was acknowledged before the read was *sent*, so its age counts from
//! that moment on this process's monotonic clock. An upstream edge serves such a read only after a confirmation of its
//! own, which keeps the age true along a chain.
//!
//! Invariant: a level is never weakened, and no promise depends on the wall clock.

use std::collections::VecDeque;
use std::time::Duration;

use base::{Consistency, Instant, Revision};
use procedures::consistency::Recency;

/// Confirmations that may wait for the cursor. A further one replaces the last.
const UNCONFIRMED_MAX: usize = 1024;

/// The state of the link to the upstreams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum LinkState {
    /// The link was lost or never existed, and some upstream has not been tried since.
    #[default]
    Connecting,
    /// The watch is open.
    Following,
    /// Every upstream has failed, or the copy is being loaded.
    Down,
}

/// Who sends a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Caller {
    /// The connection has a verified client certificate.
    pub(crate) has_certificate: bool,
    /// The request has a token.
    pub(crate) has_token: bool,
    /// The request is another client's, so the connection says nothing about its sender.
    pub(crate) is_proxied: bool,
    /// The client prefers an error to a response from an edge that is cut off.
    pub(crate) needs_leader: bool,
    /// The sender is an edge that follows this one.
    pub(crate) is_follower: bool,
}

impl Caller {
    /// The edge itself, as in health checks.
    pub(crate) const EDGE: Self =
        Self { has_certificate: true, has_token: false, is_proxied: false, needs_leader: false, is_follower: false };
}

/// How a read within the prefix is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plan {
    /// From the copy.
    Local {
        /// A confirmation that began after this moment is wanted, so that later reads need not wait for one.
        refresh: Option<Instant>,
    },
    /// The copy lacks a revision that is probably on its way. Wait a moment, or for a confirmation.
    Behind,
    /// After a confirmation.
    Confirm,
    /// The cluster has not reached the revision of the session.
    Future,
    /// By the upstream, or not at all.
    Forward,
}

/// What is known about the copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Standing {
    /// The revision up to which the copy is complete; `None` until there is one.
    pub(crate) cursor: Option<Revision>,
    /// When the last completed confirmation began.
    pub(crate) confirmed: Option<Instant>,
    /// The same for an earlier run of the process, as Unix time.
    pub(crate) saved_unix_ms: Option<u64>,
    pub(crate) link: LinkState,
    /// Whether the cluster has authentication enabled, as far as the copy's changes reach.
    pub(crate) has_auth: bool,
    /// The operator's waiver.
    pub(crate) allows_unauthenticated_reads: bool,
    /// Whether the edge has `--client-cert-auth`.
    pub(crate) certificates_name_users: bool,
}

impl Standing {
    /// Whether the copy serves callers with such credentials at all. `admission` decides which keys one may read.
    pub(crate) const fn admits(&self, caller: Caller) -> bool {
        !self.has_auth || self.is_waived(caller) || caller.has_token || caller.has_certificate && !caller.is_proxied
    }

    /// Whether the operator lets the caller read the whole copy.
    pub(crate) const fn is_waived(&self, caller: Caller) -> bool {
        self.allows_unauthenticated_reads && !caller.is_proxied
    }

    /// Whether history that the copy lacks is requested upstream for an admitted caller, or reported as compacted. The
    /// upstream would refuse a caller without a token, and the watch of a following edge would burden the cluster.
    pub(crate) const fn forwards_history(&self, caller: Caller) -> bool {
        !caller.is_follower && (caller.has_token || !self.has_auth)
    }

    /// How to serve a read that began at `begun`.
    pub(crate) fn plan(&self, caller: Caller, recency: Recency, begun: Instant) -> Plan {
        let is_down = self.link == LinkState::Down;
        let Some(cursor) = self.cursor.filter(|_| self.admits(caller) && !(caller.needs_leader && is_down)) else {
            return Plan::Forward;
        };
        let default = if recency.serializable { Consistency::Eventual } else { Consistency::Strong };
        let level = recency.level.unwrap_or(default);
        let session = if let Consistency::Session(least) = level { least } else { Revision(0) };
        if self.confirmed > Some(begun) {
            return if cursor < session { Plan::Future } else { Plan::Local { refresh: None } };
        }
        let age = self.confirmed.map_or(Duration::MAX, |confirmed| begun.since(confirmed));
        let plan = match level {
            Consistency::Strong => Plan::Confirm,
            Consistency::Bounded(age_max) if age >= age_max => Plan::Confirm,
            _ if cursor < session.max(recency.revision) => Plan::Behind,
            Consistency::Bounded(age_max) if age >= age_max / 2 => {
                return Plan::Local { refresh: Some(begun - age_max / 2) };
            }
            Consistency::Bounded(_) | Consistency::Session(_) | Consistency::Snapshot | Consistency::Eventual => {
                return Plan::Local { refresh: None };
            }
        };
        if is_down { Plan::Forward } else { plan }
    }

    /// The copy has every write that was acknowledged more than this long before `now`. After a restart it is an
    /// estimate by the wall clock, and unknown if that has gone back.
    pub(crate) fn staleness_ms(&self, now: Instant, unix_ms: impl FnOnce() -> u64) -> Option<u64> {
        match self.confirmed {
            Some(confirmed) => Some(now.0.saturating_sub(confirmed.0).div_ceil(1000)),
            None => unix_ms().checked_sub(self.saved_unix_ms?),
        }
    }
}

/// Confirmations that wait for the cursor, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Unconfirmed(VecDeque<(Instant, Revision)>);

impl Unconfirmed {
    /// Adds the result of a read that was sent at `sent`.
    pub(crate) fn push(&mut self, sent: Instant, revision: Revision) {
        if self.0.len() >= UNCONFIRMED_MAX {
            self.0.pop_back();
        }
        self.0.push_back((sent, revision));
    }

    /// Removes those that `cursor` completes, and returns when the last of them began.
    pub(crate) fn complete(&mut self, cursor: Revision) -> Option<Instant> {
        std::iter::from_fn(|| self.0.pop_front_if(|(_, revision)| *revision <= cursor)).last().map(|(sent, _)| sent)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: Plan = Plan::Local { refresh: None };

    const fn ms(ms: u64) -> Instant {
        Instant(ms * 1000)
    }

    /// A copy at revision 10 whose last confirmation began at 1 s.
    fn standing(link: LinkState) -> Standing {
        Standing { cursor: Some(Revision(10)), confirmed: Some(ms(1000)), link, ..Standing::default() }
    }

    fn plan(standing: &Standing, level: &str, begun_ms: u64) -> Plan {
        standing.plan(Caller::default(), Recency::at(level.parse().expect("a level")), ms(begun_ms))
    }

    #[test]
    fn a_strong_read_needs_a_confirmation_that_began_after_it() {
        let following = standing(LinkState::Following);
        assert_eq!(plan(&following, "strong", 999), LOCAL);
        assert_eq!(plan(&following, "strong", 1000), Plan::Confirm);
        assert_eq!(plan(&standing(LinkState::Connecting), "strong", 1001), Plan::Confirm);
        let linearizable = Recency { serializable: false, ..Recency::SERIALIZABLE };
        assert_eq!(following.plan(Caller::default(), linearizable, ms(1001)), Plan::Confirm);
    }

    #[test]
    fn a_bounded_read_refreshes_at_half_of_its_age() {
        let following = standing(LinkState::Following);
        assert_eq!(plan(&following, "bounded=1s", 1499), LOCAL);
        assert_eq!(plan(&following, "bounded=1s", 1600), Plan::Local { refresh: Some(ms(1100)) });
        assert_eq!(plan(&following, "bounded=1s", 2000), Plan::Confirm);
    }

    #[test]
    fn a_session_waits_for_its_revision_until_a_confirmation_shows_that_it_is_in_the_future() {
        let following = standing(LinkState::Following);
        assert_eq!(plan(&following, "session=10", 5000), LOCAL);
        assert_eq!(plan(&following, "session=11", 5000), Plan::Behind);
        assert_eq!(plan(&following, "session=11", 999), Plan::Future);
    }

    #[test]
    fn a_cut_off_edge_serves_only_what_it_can_promise() {
        let down = standing(LinkState::Down);
        for level in ["eventual", "session=10", "bounded=1h"] {
            assert_eq!(plan(&down, level, 5000), LOCAL, "{level}");
        }
        for level in ["strong", "session=11", "bounded=4s"] {
            assert_eq!(plan(&down, level, 5000), Plan::Forward, "{level}");
        }
        let at = |revision| Recency { revision: Revision(revision), ..Recency::at(Consistency::Snapshot) };
        assert_eq!(down.plan(Caller::default(), at(10), ms(5000)), LOCAL);
        assert_eq!(down.plan(Caller::default(), at(11), ms(5000)), Plan::Forward);
        let needs_leader = Caller { needs_leader: true, ..Caller::default() };
        assert_eq!(down.plan(needs_leader, Recency::SERIALIZABLE, ms(5000)), Plan::Forward);
        assert_eq!(plan(&Standing::default(), "eventual", 5000), Plan::Forward, "there is no copy");
    }

    #[test]
    fn the_wall_clock_is_reported_but_promises_nothing() {
        let restarted = Standing { confirmed: None, saved_unix_ms: Some(7000), ..standing(LinkState::Down) };
        assert_eq!(plan(&restarted, "bounded=1000h", 1), Plan::Forward);
        assert_eq!(restarted.staleness_ms(ms(1), || 7250), Some(250));
        assert_eq!(restarted.staleness_ms(ms(1), || 6999), None);
        assert_eq!(standing(LinkState::Down).staleness_ms(Instant(1_002_001), || 0), Some(3));
    }

    #[test]
    fn authentication_needs_credentials_or_the_waiver_and_only_a_token_covers_proxied_requests() {
        let open = standing(LinkState::Following);
        let closed = Standing { has_auth: true, ..open };
        let waived = Standing { allows_unauthenticated_reads: true, ..closed };
        let callers = [Caller::default(), Caller::EDGE, Caller { is_proxied: true, ..Caller::EDGE }];
        let admitted = |standing: Standing| callers.map(|caller| standing.admits(caller));
        assert_eq!([open, closed, waived].map(admitted), [[true; 3], [false, true, false], [true, true, false]]);
        assert!(closed.admits(Caller { has_token: true, is_proxied: true, ..Caller::default() }));
        assert_eq!(plan(&closed, "eventual", 999), Plan::Forward);
    }

    #[test]
    fn a_confirmation_completes_when_the_cursor_reaches_its_revision() {
        let mut unconfirmed = Unconfirmed::default();
        [(1, 5), (2, 5), (3, 9)].into_iter().for_each(|(at, revision)| unconfirmed.push(ms(at), Revision(revision)));
        assert_eq!([4, 8, 8, 9].map(|at| unconfirmed.complete(Revision(at))), [None, Some(ms(2)), None, Some(ms(3))]);
        (0..5000).for_each(|at| unconfirmed.push(ms(at), Revision(20)));
        assert_eq!(unconfirmed.0.len(), UNCONFIRMED_MAX);
        assert_eq!(unconfirmed.complete(Revision(20)), Some(ms(4999)));
    }
}
