//! Simple tokens, which clients send instead of their password: a signed record of who authenticated, and when.
//!
//! ```text
//! base64url(version (1) = 1 | auth revision: varint | seconds since 1970: varint | user: the rest) . base64url(HMAC)
//! ```
//!
//! Invariant: every member accepts the tokens of all others, even after a restart, because the key is part of the
//! replicated state. A token is valid for its time to live after it was issued, and after each use on a member. It
//! becomes invalid when its user is deleted or gets a new password, or when authentication is disabled. Members keep
//! only the time of the last use, in memory, so after a restart a member accepts only tokens issued within the time to
//! live.

use std::collections::HashMap;
use std::time::Duration;

use aws_lc_rs::hmac;
use base::codec::put_varint;
use base::{Instant, Reader};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use mvcc::{Auth, Identity};
use parking_lot::Mutex;

use crate::clock;

const VERSION: u8 = 1;

/// Issues and verifies simple tokens.
pub(super) struct SimpleTokens {
    pub(super) ttl: Duration,
    uses: Mutex<Uses>,
}

/// When each valid token was last used on this member.
#[derive(Default)]
struct Uses {
    last: HashMap<Vec<u8>, Instant>,
    /// Expired entries are removed when `last` reaches this size.
    prune_at: usize,
}

/// Below this number of entries, expired ones are not removed.
const PRUNE_ENTRIES_MIN: usize = 1024;

/// The payload of a token.
#[derive(Debug, PartialEq, Eq)]
struct Payload {
    identity: Identity,
    issued_s: u64,
}

impl Payload {
    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        put_varint(&mut out, self.identity.revision);
        put_varint(&mut out, self.issued_s);
        out.extend_from_slice(self.identity.user.as_bytes());
        out
    }

    fn decode(bytes: Vec<u8>) -> Option<Self> {
        let mut reader = Reader::new(bytes.into());
        let version = reader.u8("version").ok()?;
        let (revision, issued_s) = (reader.varint("revision").ok()?, reader.varint("time").ok()?);
        let user = reader.take(reader.remaining(), "user").ok()?;
        let user = String::from_utf8(user.to_vec()).ok()?;
        (version == VERSION).then_some(Self { identity: Identity { user, revision }, issued_s })
    }
}

impl SimpleTokens {
    pub(super) fn new(ttl: Duration) -> Self {
        Self { ttl, uses: Mutex::default() }
    }

    fn key(auth: &Auth) -> Option<hmac::Key> {
        auth.secret().map(|secret| hmac::Key::new(hmac::HMAC_SHA256, &secret.0))
    }

    /// Issues a token; returns `None` if there is no signing key.
    pub(super) fn sign(&self, auth: &Auth, identity: &Identity) -> Option<String> {
        let payload = Payload { identity: identity.clone(), issued_s: clock::unix_seconds() }.encode();
        let signature = hmac::sign(&Self::key(auth)?, &payload);
        Some(format!("{}.{}", BASE64.encode(&payload), BASE64.encode(signature.as_ref())))
    }

    /// The token's identity, if the token is valid now.
    pub(super) fn verify(&self, auth: &Auth, token: &str) -> Option<Identity> {
        self.verify_at(auth, token, clock::unix_seconds(), clock::now())
    }

    fn verify_at(&self, auth: &Auth, token: &str, unix_s: u64, now: Instant) -> Option<Identity> {
        let (payload, signature) = token.split_once('.')?;
        let (payload, signature) = (BASE64.decode(payload).ok()?, BASE64.decode(signature).ok()?);
        hmac::verify(&Self::key(auth)?, &payload, &signature).ok()?;
        let Payload { identity, issued_s } = Payload::decode(payload)?;
        if auth.user(&identity.user)?.since > identity.revision {
            return None;
        }
        let is_recent = unix_s.saturating_sub(issued_s) < self.ttl.as_secs().max(1);
        self.uses.lock().record(signature, is_recent, self.ttl, now)?;
        // The token only identifies the user; permissions are checked at the current auth revision.
        Some(Identity { revision: auth.revision(), ..identity })
    }
}

impl Uses {
    /// Records a use; returns `None` if the token has expired.
    fn record(&mut self, signature: Vec<u8>, is_recent: bool, ttl: Duration, now: Instant) -> Option<()> {
        let is_used = |last: &Instant| now.since(*last) < ttl;
        if !is_recent && !self.last.get(&signature).is_some_and(is_used) {
            self.last.remove(&signature);
            return None;
        }
        self.last.insert(signature, now);
        if self.last.len() >= self.prune_at.max(PRUNE_ENTRIES_MIN) {
            self.last.retain(|_, last| is_used(last));
            self.prune_at = 2 * self.last.len();
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use base::Revision;
    use bytes::Bytes;
    use mvcc::{AuthChange, Command, Engine as _, Machine, MemEngine, Secret};

    use super::*;

    /// The state with authentication enabled, after these changes.
    fn auth(changes: Vec<AuthChange>) -> Auth {
        let name = |name: &str| name.to_owned();
        let mut all = vec![
            AuthChange::UserAdd(name("root"), Some(Secret::default())),
            AuthChange::UserGrant(name("root"), name("root")),
            AuthChange::UserAdd(name("alice"), Some(Secret::default())),
            AuthChange::Enable,
            AuthChange::Secret(Secret(Bytes::from_static(b"a key that all members know"))),
        ];
        all.extend(changes);
        let engine = MemEngine::new();
        let mut machine = Machine::open(&engine).expect("a machine");
        let mut apply = machine.begin(engine.view()).expect("a batch");
        let root = || Identity { user: name("root"), revision: u64::MAX };
        for change in all {
            let command = mvcc::ByUser { identity: root(), command: Command::Auth(change) };
            apply.execute(&Command::ByUser(Box::new(command)), false).expect("no fault");
        }
        assert_eq!(apply.state().revision, Revision(1));
        Auth::clone(apply.auth())
    }

    fn alice(auth: &Auth) -> Identity {
        Identity { user: "alice".to_owned(), revision: auth.revision() }
    }

    #[test]
    fn another_member_recognizes_a_token_until_its_user_changes() {
        let before = auth(vec![]);
        let [one, other] = [(); 2].map(|()| SimpleTokens::new(Duration::from_secs(60)));
        let token = one.sign(&before, &alice(&before)).expect("a token");
        assert_eq!(other.verify(&before, &token), Some(alice(&before)));
        let name = || "alice".to_owned();
        let grown = auth(vec![AuthChange::RoleAdd(name())]);
        assert_eq!(other.verify(&grown, &token), Some(alice(&grown)), "other changes do not matter");
        for change in [AuthChange::UserPassword(name(), Secret::default()), AuthChange::UserDelete(name())] {
            assert_eq!(other.verify(&auth(vec![change.clone()]), &token), None, "{change:?}");
        }
        let replaced = auth(vec![AuthChange::UserDelete(name()), AuthChange::UserAdd(name(), None)]);
        assert_eq!(other.verify(&replaced, &token), None, "a different user with the same name");
        assert_eq!(other.verify(&auth(vec![AuthChange::Disable]), &token), None);
    }

    #[test]
    fn a_token_stays_valid_while_it_is_used() {
        let auth = auth(vec![]);
        let tokens = SimpleTokens::new(Duration::from_secs(60));
        let token = tokens.sign(&auth, &alice(&auth)).expect("a token");
        let start_s = clock::unix_seconds();
        let at = |tokens: &SimpleTokens, after_s: u64| {
            tokens.verify_at(&auth, &token, start_s + after_s, Instant(after_s * 1_000_000)).is_some()
        };
        assert!([10, 65, 120, 179].into_iter().all(|after_s| at(&tokens, after_s)), "never idle for a minute");
        assert!(!at(&tokens, 240) && !at(&tokens, 241), "idle for a minute");
        assert!(
            !at(&SimpleTokens::new(Duration::from_secs(60)), 65),
            "a restarted member has no record of earlier uses"
        );
    }

    #[test]
    fn an_unsigned_token_is_refused() {
        let auth = auth(vec![]);
        let tokens = SimpleTokens::new(Duration::from_secs(60));
        let token = tokens.sign(&auth, &alice(&auth)).expect("a token");
        let (payload, signature) = token.split_once('.').expect("two parts");
        let root = Payload { identity: Identity { user: "root".into(), revision: 9 }, issued_s: clock::unix_seconds() };
        let forged = format!("{}.{signature}", BASE64.encode(root.encode()));
        for wrong in ["", ".", "a.b", payload, &forged, &format!("{payload}."), &format!("{payload}.{signature}A")] {
            assert_eq!(tokens.verify(&auth, wrong), None, "{wrong}");
        }
        assert_eq!(tokens.verify(&Auth::default(), &token), None, "there is no key");
    }

    #[test]
    fn a_damaged_token_is_rejected_or_has_the_same_identity() {
        let auth = auth(vec![]);
        let tokens = SimpleTokens::new(Duration::from_secs(60));
        let token = tokens.sign(&auth, &alice(&auth)).expect("a token");
        fuzz::Fuzz::new("tokens", env!("CARGO_MANIFEST_DIR")).seed(token).run(|input| {
            if let Some(who) = std::str::from_utf8(input).ok().and_then(|token| tokens.verify(&auth, token)) {
                assert_eq!(who, alice(&auth));
            }
        });
        // Fuzz the payload decoder directly: damaged input never passes the signature check.
        let payload = Payload { identity: alice(&auth), issued_s: clock::unix_seconds() };
        fuzz::Fuzz::new("notes", env!("CARGO_MANIFEST_DIR")).seed(payload.encode()).run(|input| {
            if let Some(payload) = Payload::decode(input.to_vec()) {
                assert_eq!(Payload::decode(payload.encode()), Some(payload));
            }
        });
    }

    #[test]
    fn a_year_of_logins_leaves_only_recent_tokens() {
        let mut uses = Uses::default();
        for login in 0..365 * 24 * 6_u64 {
            let now = Instant(login * 600_000_000);
            assert_eq!(uses.record(login.to_be_bytes().to_vec(), true, Duration::from_secs(3600), now), Some(()));
            assert!(uses.last.len() < PRUNE_ENTRIES_MIN);
        }
    }
}
