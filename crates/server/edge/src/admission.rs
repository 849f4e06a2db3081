//! Decides whether a client may read keys of the copy, by the [`Permissions`] that the cluster has reported.
//!
//! Invariant: a client is identified as a member would identify it, by its token or else by its certificate. Whatever
//! the edge cannot decide is forwarded or refused.

use std::time::Duration;

use api::ErrorCode;
use api_server::grpc::key_ranges::KeyRanges;
use base::Instant;
use http::{Extensions, HeaderMap};
use member::access::caller::{CertificateName, TOKEN_HEADERS};
use member::clock;
use member::errors::{self, Error};
use mvcc::{Need, Reject, Right, Span};
use tokio::time::timeout;

use crate::metadata;
use crate::permissions::{Credential, Permissions, Reader, Verified};
use crate::standing::{Caller, LinkState};
use crate::state::{EdgeState, Status};

/// While the edge follows an upstream, it accepts a token for at most this long after the cluster has. Nothing
/// announces that a signing key was replaced.
const TOKEN_TRUST: Duration = Duration::from_secs(2);

/// The client that has sent a request.
#[derive(Clone)]
pub(crate) struct Sender {
    pub(crate) caller: Caller,
    credential: Option<Credential>,
    /// Whether `--allow-unauthenticated-reads` applies to the request.
    accepts_waiver: bool,
}

impl Sender {
    pub(crate) fn of(headers: &HeaderMap, extensions: &Extensions) -> Self {
        let caller = metadata::caller(headers, extensions);
        let credential = match (TOKEN_HEADERS.iter().find_map(|name| headers.get(*name)), extensions.get()) {
            (Some(token), _) => Some(Credential::Token(token.clone())),
            (None, Some(CertificateName(name))) if !caller.is_proxied && !name.is_empty() => {
                Some(Credential::Reader(Reader::certified(name.clone())))
            }
            (None, _) => None,
        };
        Self { caller, credential: credential.filter(Credential::is_within_limit), accepts_waiver: true }
    }

    /// The same client, for a request that reveals more than keys.
    pub(crate) fn without_waiver(self) -> Self {
        Self { accepts_waiver: false, ..self }
    }

    /// What remains of the permission for a stream that was admitted as `reader`. As on a member, that does not depend
    /// on the age of its token.
    ///
    /// # Errors
    /// The edge does not know. The client is admitted anew when it retries.
    pub(crate) fn retained<'a>(&self, status: &'a Status, reader: Option<&Reader>) -> Result<Retained<'a>, Error> {
        if self.needs_no_permission(status) {
            return Ok(Retained::Everything);
        }
        match &self.credential {
            None => Ok(Retained::Nothing),
            Some(Credential::Reader(_)) if reader.is_some() && !certificates_name_users(status) => {
                Err(unknown(&status.permissions))
            }
            Some(_) => reader
                .and_then(|reader| status.permissions.readable(reader))
                .map(Retained::Keys)
                .ok_or_else(|| unknown(&status.permissions)),
        }
    }

    fn needs_no_permission(&self, status: &Status) -> bool {
        !status.standing.has_auth || self.accepts_waiver && status.standing.is_waived(self.caller)
    }
}

/// What an open stream may still receive.
pub(crate) enum Retained<'a> {
    Everything,
    Keys(&'a KeyRanges),
    Nothing,
}

impl Retained<'_> {
    pub(crate) fn covers(&self, span: &Span) -> bool {
        match self {
            Self::Everything => true,
            Self::Keys(ranges) => !ranges.is_empty() && ranges.covers(span),
            Self::Nothing => false,
        }
    }
}

/// What becomes of a request within the prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The copy may serve it. There is no reader if the client needs no permission.
    Allow(Option<Reader>),
    /// The client lacks a permission.
    Deny,
    /// A member decides, and records the request in its audit log.
    Forward,
    /// Its only credential is a certificate, which cannot be forwarded, and the edge cannot look it up.
    Unknown,
    /// It waits for a lookup.
    Pending,
}

/// The error for [`Verdict::Deny`].
pub(crate) fn denied() -> Error {
    Reject::PermissionDenied.into()
}

/// The error for [`Verdict::Unknown`].
pub(crate) fn unknown(permissions: &Permissions) -> Error {
    Error::unavailable(match permissions.is_withheld {
        true => "sinew: the edge's upstream does not report permissions; use a password, or see the edge's log",
        false => "sinew: the edge does not know the permissions of this client; retry when it follows an upstream",
    })
}

/// The error for a request whose verdict is still [pending](Verdict::Pending) at the timeout.
pub(crate) fn timed_out() -> Error {
    let message = "sinew: the edge cannot confirm the permissions of this client, because no upstream responds";
    Error::unavailable_with(ErrorCode::UpstreamUnreachable, message)
}

/// Waits until the status meets a condition that a round of lookups can bring about.
pub(crate) async fn wait_until(edge: &EdgeState, is_met: impl FnMut(&Status) -> bool) -> Result<(), Error> {
    let mut status = edge.status.subscribe();
    let waiting = async { status.wait_for(is_met).await.map(drop).map_err(|_| errors::stopped()) };
    timeout(edge.config.failover_timeout(), waiting).await.map_err(|_| timed_out())?
}

/// The admission of one request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Admission {
    pub(crate) begun: Instant,
    /// The round that looks up its client, once that has been requested.
    round: Option<u64>,
}

impl Admission {
    pub(crate) fn begin() -> Self {
        Self { begun: clock::now(), round: None }
    }

    /// Decides, and requests a lookup if this request or a later one needs it.
    pub(crate) fn step(&mut self, edge: &EdgeState, status: &Status, sender: &Sender, needs: &[Need]) -> Verdict {
        let verdict = self.decide(status, sender, needs);
        let is_wanted = match (&verdict, &sender.credential) {
            (Verdict::Pending, _) => true,
            // A token that is in use is verified again before any request has to wait for that.
            (Verdict::Allow(Some(_)), Some(Credential::Token(token))) => {
                let verified = status.permissions.token(token.as_bytes());
                verified.is_some_and(|verified| self.begun.since(verified.at) >= TOKEN_TRUST / 2)
            }
            _ => false,
        };
        if is_wanted && self.round.is_none() {
            self.round = Some(edge.lookups.want(sender.credential.clone()));
        }
        verdict
    }

    /// Waits until the verdict is not [pending](Verdict::Pending).
    pub(crate) async fn settle(mut self, edge: &EdgeState, sender: &Sender, needs: &[Need]) -> Result<Self, Error> {
        wait_until(edge, |status| self.step(edge, status, sender, needs) != Verdict::Pending).await?;
        Ok(self)
    }

    /// The holder of a token, if its last verification still counts.
    fn use_token<'a>(&self, verified: &'a Verified, link: LinkState) -> Option<&'a Reader> {
        if verified.is_expired(self.begun) {
            return None;
        }
        match link {
            LinkState::Following if self.begun.since(verified.at) >= TOKEN_TRUST => return None,
            // The next verification renews it.
            LinkState::Following => {}
            LinkState::Connecting | LinkState::Down => verified.on_use(self.begun),
        }
        Some(&verified.holder)
    }

    /// Reads no clock, and requests nothing.
    fn decide(&self, status: &Status, sender: &Sender, needs: &[Need]) -> Verdict {
        if sender.needs_no_permission(status) {
            return Verdict::Allow(None);
        }
        let Status { standing, permissions, .. } = status;
        let is_looked_up = self.round.is_some_and(|round| round <= permissions.round);
        let may_wait = !is_looked_up && standing.link != LinkState::Down && !permissions.is_withheld;
        match &sender.credential {
            None => Verdict::Forward,
            Some(Credential::Reader(reader)) => match permissions.readable(reader) {
                Some(_) if !certificates_name_users(status) => Verdict::Forward,
                Some(ranges) if satisfies(ranges, needs) => Verdict::Allow(Some(reader.clone())),
                // As a member does, the edge catches up before it refuses.
                _ if may_wait => Verdict::Pending,
                Some(_) => Verdict::Deny,
                None => Verdict::Unknown,
            },
            Some(Credential::Token(token)) => {
                let holder = permissions.token(token.as_bytes()).and_then(|it| self.use_token(it, standing.link));
                match holder.and_then(|holder| permissions.readable(holder)) {
                    Some(ranges) if satisfies(ranges, needs) => Verdict::Allow(holder.cloned()),
                    Some(_) if standing.link == LinkState::Down => Verdict::Deny,
                    None if may_wait => Verdict::Pending,
                    Some(_) | None => Verdict::Forward,
                }
            }
        }
    }
}

/// As on members, a certificate identifies a user only with `--client-cert-auth`: the edge's own, or the cluster's.
const fn certificates_name_users(status: &Status) -> bool {
    status.standing.certificates_name_users || status.permissions.certificates_name_users
}

/// A client that may read no key does not even learn the revision, because its token may be invalid.
fn satisfies(ranges: &KeyRanges, needs: &[Need]) -> bool {
    let is_met = |need: &Need| match need {
        Need::User => true,
        Need::Keys(Right::Read, span) => ranges.covers(span),
        Need::Keys(Right::Write, _) | Need::Root | Need::Attached(..) | Need::AllAttached(_) => false,
    };
    !ranges.is_empty() && needs.iter().all(is_met)
}

#[cfg(test)]
mod tests {
    use api::sinew::v1 as pb;
    use http::{HeaderName, HeaderValue};
    use member::access::caller::PROXY_HEADER;

    use super::*;
    use crate::permissions::{Findings, Lifetime, Report};
    use crate::standing::Standing;

    fn certified() -> Reader {
        Reader::certified("alice".into())
    }

    fn holder() -> Reader {
        Reader::from_wire(&pb::Reader { user: "alice".to_owned(), password_revision: 5 })
    }

    /// Round 1 has found at time 0 that Alice may read `a`, with her certificate and with the token `hers`.
    fn status(link: LinkState) -> Status {
        status_with(link, Lifetime { ttl: Duration::MAX, is_renewed_by_use: false })
    }

    fn status_with(link: LinkState, lifetime: Lifetime) -> Status {
        let ranges = KeyRanges::new([Span::Key("a".into())], &Span::all());
        let findings = Findings {
            certificates_name_users: true,
            readers: vec![(certified(), ranges.clone()), (holder(), ranges)],
            tokens: vec![("hers".into(), Some((holder(), lifetime)))],
            ..Findings::default()
        };
        let mut status =
            Status { standing: Standing { has_auth: true, link, ..Standing::default() }, ..Status::default() };
        status.permissions.apply(Report { round: 1, sent: Instant(0), findings: Some(findings) });
        status
    }

    fn sender(certificate: &str, headers: &[(&'static str, &'static str)]) -> Sender {
        let mut extensions = Extensions::new();
        extensions.insert(CertificateName(certificate.into()));
        let header = |&(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        Sender::of(&headers.iter().map(header).collect(), &extensions)
    }

    /// The verdicts on a read of `key` at `begun_s`, before and after a lookup.
    fn check(status: &Status, sender: &Sender, key: &'static str, begun_s: u64) -> [Verdict; 2] {
        let needs = [Need::Keys(Right::Read, Span::Key(key.into()))];
        [None, Some(1)]
            .map(|round| Admission { begun: Instant(begun_s * 1_000_000), round }.decide(status, sender, &needs))
    }

    #[test]
    fn a_certificate_reads_only_the_keys_of_its_user() {
        let (alice, bob) = (sender("alice", &[]), sender("bob", &[]));
        let following = status(LinkState::Following);
        assert_eq!(check(&following, &alice, "a", 9)[0], Verdict::Allow(Some(certified())));
        assert_eq!(check(&following, &alice, "b", 9), [Verdict::Pending, Verdict::Deny]);
        assert_eq!(check(&following, &bob, "a", 9), [Verdict::Pending, Verdict::Unknown]);
        let down = status(LinkState::Down);
        assert_eq!(check(&down, &alice, "a", 9)[0], Verdict::Allow(Some(certified())));
        assert_eq!(check(&down, &alice, "b", 9)[0], Verdict::Deny);
        assert_eq!(check(&down, &bob, "a", 9)[0], Verdict::Unknown);
    }

    #[test]
    fn a_certificate_identifies_nobody_behind_a_proxy_beside_a_token_or_without_the_flag() {
        let mut status = status(LinkState::Following);
        assert_eq!(check(&status, &sender("alice", &[(PROXY_HEADER, "*/*")]), "a", 0)[0], Verdict::Forward);
        let with_token = sender("alice", &[("authorization", "other")]);
        assert_eq!(check(&status, &with_token, "a", 0), [Verdict::Pending, Verdict::Forward]);
        status.permissions.certificates_name_users = false;
        assert_eq!(check(&status, &sender("alice", &[]), "a", 0)[0], Verdict::Forward);
        status.standing.certificates_name_users = true;
        assert_eq!(check(&status, &sender("alice", &[]), "a", 0)[0], Verdict::Allow(Some(certified())));
    }

    #[test]
    fn a_token_needs_a_recent_verification_unless_the_edge_is_cut_off() {
        let alice = sender("root", &[("token", "hers")]);
        let following = status(LinkState::Following);
        assert_eq!(check(&following, &alice, "a", 1)[0], Verdict::Allow(Some(holder())));
        assert_eq!(check(&following, &alice, "b", 1)[0], Verdict::Forward);
        assert_eq!(check(&following, &alice, "a", 2), [Verdict::Pending, Verdict::Forward]);
        let down = status(LinkState::Down);
        assert_eq!(check(&down, &alice, "a", 999)[0], Verdict::Allow(Some(holder())));
        assert_eq!(check(&down, &alice, "b", 999)[0], Verdict::Deny);
    }

    #[test]
    fn a_token_expires_when_it_would_at_a_member() {
        let alice = sender("root", &[("token", "hers")]);
        let lifetime = |ttl_s, is_renewed_by_use| Lifetime { ttl: Duration::from_secs(ttl_s), is_renewed_by_use };
        let following = status_with(LinkState::Following, lifetime(1, false));
        assert_eq!(check(&following, &alice, "a", 0)[0], Verdict::Allow(Some(holder())));
        assert_eq!(check(&following, &alice, "a", 1), [Verdict::Pending, Verdict::Forward]);
        for (is_renewed_by_use, expected) in [(false, [true, false, false, false]), (true, [true, true, false, false])]
        {
            let down = status_with(LinkState::Down, lifetime(60, is_renewed_by_use));
            let is_served = |begun_s| check(&down, &alice, "a", begun_s)[0] != Verdict::Forward;
            assert_eq!([59, 118, 178, 179].map(is_served), expected);
        }
    }

    #[test]
    fn nobody_reads_the_copy_if_the_upstream_reports_no_permissions() {
        let mut status = status(LinkState::Following);
        status.permissions.apply(Report { round: 2, sent: Instant(0), findings: None });
        let alice = sender("alice", &[]);
        assert_eq!(check(&status, &alice, "a", 0)[0], Verdict::Unknown);
        assert_eq!(check(&status, &sender("alice", &[("token", "hers")]), "a", 0)[0], Verdict::Forward);
        assert!(alice.retained(&status, Some(&certified())).is_err());
    }

    #[test]
    fn the_waiver_covers_only_the_reads_of_direct_clients() {
        let mut status = status(LinkState::Down);
        status.standing.allows_unauthenticated_reads = true;
        assert_eq!(check(&status, &sender("", &[]), "b", 0)[0], Verdict::Allow(None));
        assert_eq!(check(&status, &sender("", &[(PROXY_HEADER, "*/*")]), "b", 0)[0], Verdict::Forward);
        assert_eq!(check(&status, &sender("", &[]).without_waiver(), "b", 0)[0], Verdict::Forward);
    }
}
