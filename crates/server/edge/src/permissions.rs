//! What the cluster has reported about an edge's clients: who holds a token, and which keys each may read. Pure.
//!
//! Invariant: every entry is at least as recent as the last change in the copy, because `tail` applies a change only
//! after a [`Report`] that was requested after the change had arrived. A client without an entry reads nothing, and
//! `follower` never combines a copy with the entries of another history.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::sinew::v1 as pb;
use api_server::grpc::key_ranges::KeyRanges;
use base::Instant;
use bytes::Bytes;
use http::HeaderValue;

/// The maximum number of readers, and of tokens. Further clients remain unknown.
const ENTRIES_MAX: usize = 65_536;
/// A token that has not been verified for this long is forgotten, unless the edge is cut off and gets no reports.
const TOKEN_RETENTION: Duration = Duration::from_secs(60);
/// How often the tokens are checked against [`TOKEN_RETENTION`].
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// An identified client.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reader {
    pub(crate) user: Arc<str>,
    /// The auth revision of the password for which its token was issued; 0 if it has a certificate instead.
    password_revision: u64,
}

impl Reader {
    /// The holder of a certificate with this common name.
    pub(crate) const fn certified(user: Arc<str>) -> Self {
        Self { user, password_revision: 0 }
    }

    pub(crate) const fn is_certified(&self) -> bool {
        self.password_revision == 0
    }

    pub(crate) fn from_wire(reader: &pb::Reader) -> Self {
        Self { user: reader.user.as_str().into(), password_revision: reader.password_revision }
    }

    pub(crate) fn to_wire(&self) -> pb::Reader {
        pb::Reader { user: self.user.to_string(), password_revision: self.password_revision }
    }
}

/// What identifies a client. It has no `Debug`, because it may be a token.
#[derive(Clone)]
pub(crate) enum Credential {
    /// The common name of its certificate, or the identity that a following edge has established.
    Reader(Reader),
    /// The value of its header.
    Token(HeaderValue),
}

impl Credential {
    /// The longest token or common name that is looked up, in bytes. Requests with a longer one are forwarded.
    const BYTES_MAX: usize = 2048;

    /// Whether it is short enough to be looked up.
    pub(crate) fn is_within_limit(&self) -> bool {
        match self {
            Self::Reader(reader) => reader.user.len() <= Self::BYTES_MAX,
            Self::Token(token) => token.len() <= Self::BYTES_MAX,
        }
    }
}

/// How long the cluster accepts a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Lifetime {
    /// Counted from when the lookup was sent.
    pub(crate) ttl: Duration,
    pub(crate) is_renewed_by_use: bool,
}

/// A token that the cluster has accepted.
pub(crate) struct Verified {
    pub(crate) holder: Reader,
    /// When the request was sent.
    pub(crate) at: Instant,
    lifetime: Lifetime,
    /// The [`Instant`] from which its lifetime counts. Client threads advance it while they share the status.
    renewed: AtomicU64,
}

impl Verified {
    fn new(holder: Reader, lifetime: Lifetime, at: Instant) -> Self {
        Self { holder, at, lifetime, renewed: AtomicU64::new(at.0) }
    }

    pub(crate) fn is_expired(&self, now: Instant) -> bool {
        now >= Instant(self.renewed.load(Ordering::Relaxed)) + self.lifetime.ttl
    }

    /// Records a use that the cluster does not see. The token must not have expired.
    pub(crate) fn on_use(&self, now: Instant) {
        if self.lifetime.is_renewed_by_use {
            self.renewed.fetch_max(now.0, Ordering::Relaxed);
        }
    }

    /// The lifetime that its lookup has reported.
    pub(crate) const fn lifetime(&self) -> Lifetime {
        self.lifetime
    }
}

/// The result of one round of lookups.
pub(crate) struct Report {
    pub(crate) round: u64,
    /// No request of the round was sent before this.
    pub(crate) sent: Instant,
    /// `None` if the upstream does not report permissions.
    pub(crate) findings: Option<Findings>,
}

/// The responses of one round.
#[derive(Default)]
pub(crate) struct Findings {
    /// No response has an older one.
    pub(crate) auth_revision: u64,
    pub(crate) certificates_name_users: bool,
    /// Whether `readers` has all of [`Permissions::permitted`], because users or roles may have changed.
    pub(crate) is_complete: bool,
    pub(crate) readers: Vec<(Reader, KeyRanges)>,
    /// Each token with its holder, if it is valid.
    pub(crate) tokens: Vec<(Bytes, Option<(Reader, Lifetime)>)>,
}

/// The known clients. It has no `Debug`, because it contains tokens.
#[derive(Default)]
pub(crate) struct Permissions {
    readers: BTreeMap<Reader, KeyRanges>,
    tokens: HashMap<Bytes, Verified>,
    /// No entry is older than this auth revision; `None` before the first report.
    pub(crate) auth_revision: Option<u64>,
    /// Whether the cluster identifies clients by their certificates.
    pub(crate) certificates_name_users: bool,
    /// Whether the last report had no findings.
    pub(crate) is_withheld: bool,
    /// The round of the last report.
    pub(crate) round: u64,
    /// Increases whenever a known client may have lost a permission.
    pub(crate) generation: u64,
    /// Whether what is stored of it, which concerns only certificates, has changed since this was last reset.
    pub(crate) is_unsaved: bool,
    pruned: Option<Instant>,
}

impl Permissions {
    /// What an earlier run of the process has saved.
    pub(crate) fn restored(readers: BTreeMap<Reader, KeyRanges>, certificates_name_users: bool) -> Self {
        Self { readers, certificates_name_users, ..Self::default() }
    }

    /// The keys that a reader may read, if that is known.
    pub(crate) fn readable(&self, reader: &Reader) -> Option<&KeyRanges> {
        self.readers.get(reader)
    }

    pub(crate) fn token(&self, token: &[u8]) -> Option<&Verified> {
        self.tokens.get(token)
    }

    /// The readers that may read any key.
    pub(crate) fn permitted(&self) -> impl Iterator<Item = (&Reader, &KeyRanges)> {
        self.readers.iter().filter(|(_, ranges)| !ranges.is_empty())
    }

    /// Forgets every client.
    pub(crate) fn clear(&mut self) {
        *self = Self { round: self.round, generation: self.generation + 1, ..Self::default() };
    }

    /// Becomes the permissions of a new copy, which may have another history. `report` must have looked up all known
    /// clients, and is absent if authentication is disabled.
    pub(crate) fn replace(&mut self, report: Option<Report>) {
        self.clear();
        if let Some(report) = report {
            self.apply(report);
        }
    }

    pub(crate) fn apply(&mut self, Report { round, sent, findings }: Report) {
        self.round = round;
        let Some(findings) = findings else {
            if !self.is_withheld {
                self.clear();
                self.is_withheld = true;
                self.is_unsaved = true;
            }
            return;
        };
        self.is_withheld = false;
        self.auth_revision = Some(findings.auth_revision);
        if self.certificates_name_users != findings.certificates_name_users {
            self.certificates_name_users = findings.certificates_name_users;
            self.generation += 1;
            self.is_unsaved = true;
        }
        if findings.is_complete {
            // The others were not looked up again, and may have been granted keys since.
            self.readers.retain(|_, ranges| !ranges.is_empty());
        }
        for (reader, ranges) in findings.readers {
            self.set_readable(reader, ranges);
        }
        self.maybe_prune(sent);
        for (token, holder) in findings.tokens {
            self.tokens.remove(&token);
            if let Some((holder, lifetime)) = holder
                && self.tokens.len() < ENTRIES_MAX
            {
                self.tokens.insert(token, Verified::new(holder, lifetime, sent));
            }
        }
    }

    fn set_readable(&mut self, reader: Reader, ranges: KeyRanges) {
        match self.readers.get(&reader) {
            Some(known) if *known == ranges => return,
            Some(_) => {
                self.generation += 1;
                self.is_unsaved |= reader.is_certified();
            }
            None if self.readers.len() >= ENTRIES_MAX => return,
            None => self.is_unsaved |= reader.is_certified() && !ranges.is_empty(),
        }
        self.readers.insert(reader, ranges);
    }

    fn maybe_prune(&mut self, now: Instant) {
        if self.pruned.is_none_or(|last| now.since(last) >= PRUNE_INTERVAL) {
            self.pruned = Some(now);
            self.tokens.retain(|_, verified| now.since(verified.at) < TOKEN_RETENTION);
        }
    }
}

#[cfg(test)]
mod tests {
    use mvcc::Span;

    use super::*;

    fn from(key: &'static str) -> KeyRanges {
        KeyRanges::new([Span::From(key.into())], &Span::all())
    }

    fn alice() -> Reader {
        Reader::certified("alice".into())
    }

    /// Applies a report, and returns whether watches must be checked again and whether the table must be saved.
    fn check(permissions: &mut Permissions, sent_s: u64, findings: Option<Findings>) -> (bool, bool) {
        let before = permissions.generation;
        permissions.apply(Report { round: permissions.round + 1, sent: Instant(sent_s * 1_000_000), findings });
        (permissions.generation != before, std::mem::take(&mut permissions.is_unsaved))
    }

    fn granting(ranges: KeyRanges) -> Option<Findings> {
        Some(Findings { readers: vec![(alice(), ranges)], is_complete: true, ..Findings::default() })
    }

    #[test]
    fn every_loss_of_a_permission_is_saved_and_reaches_the_watches() {
        let mut permissions = Permissions::default();
        assert_eq!(check(&mut permissions, 1, granting(from("a"))), (false, true));
        assert_eq!(check(&mut permissions, 2, granting(from("a"))), (false, false));
        assert_eq!(check(&mut permissions, 3, granting(from("b"))), (true, true));
        assert_eq!(check(&mut permissions, 4, granting(KeyRanges::default())), (true, true));
        assert_eq!(check(&mut permissions, 5, granting(from("a"))), (false, true));
        assert_eq!(check(&mut permissions, 6, None), (true, true));
        assert_eq!((permissions.readable(&alice()), permissions.round), (None, 6));
        assert_eq!(check(&mut permissions, 7, None), (false, false));
    }

    #[test]
    fn a_token_is_forgotten_when_it_is_invalid_or_idle() {
        let mut permissions = Permissions::default();
        let verifying = |tokens| Some(Findings { tokens, ..Findings::default() });
        let valid = || Some((alice(), Lifetime { ttl: Duration::MAX, is_renewed_by_use: false }));
        check(&mut permissions, 1, verifying(vec![("idle".into(), valid()), ("old".into(), valid())]));
        check(&mut permissions, 60, verifying(vec![("old".into(), None), ("new".into(), valid())]));
        let known =
            |permissions: &Permissions| ["idle", "old", "new"].map(|it| permissions.token(it.as_bytes()).is_some());
        assert_eq!(known(&permissions), [true, false, true]);
        check(&mut permissions, 61, verifying(Vec::new()));
        assert_eq!(known(&permissions), [false, false, true]);
    }
}
