//! Authentication and authorization of clients.
//!
//! | module | purpose |
//! |---|---|
//! | [`caller`] | a call's credentials and origin: token, certificate, address |
//! | `config` | the settings and their defaults |
//! | `token` | tokens that every member signs and verifies; `jwt` for those that other programs can read |
//! | `token_keys` | the JWT keys, reloaded when their files change |
//! | [`password`] | bcrypt hashing, with limited concurrency |
//! | `state` | users and roles as this member has applied them |
//! | `audit` | the audit log |
//!
//! Invariant: nothing here decides about access to keys. The request path derives the required permissions from the
//! decoded request, and the replicated state ([`mvcc::Auth`]) checks them.

pub(crate) mod audit;
pub mod caller;
mod config;
pub mod join_token;
mod jwt;
pub mod password;
pub(crate) mod state;
mod token;
mod token_keys;

use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use mvcc::{Auth, Identity, Reject};

use crate::errors::{self, Denial, Error};
use caller::Caller;
use password::Passwords;
use state::AuthState;
use token::SimpleTokens;
use token_keys::TokenKeys;

pub use audit::AuditLog;
pub use caller::CertificateName;
pub use config::{AccessConfig, TokenKind};

/// When a valid token expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenExpiry {
    /// At a fixed time.
    At {
        /// The largest value if it never does.
        unix_ms: u64,
    },
    /// Once this member has not seen it for this long.
    Idle(Duration),
}

/// The authentication and audit state that is consulted before a client's request is served.
pub struct Access {
    /// The replicated users and roles.
    pub state: Arc<AuthState>,
    pub(crate) passwords: Passwords,
    /// The audit log, if one is configured.
    pub audit: Option<AuditLog>,
    /// Whether a client without a token is authenticated by its certificate's common name.
    pub certificates_name_users: bool,
    requires_authentication: bool,
    kind: TokenKind,
    simple: SimpleTokens,
}

impl Access {
    /// Sets up tokens, passwords and auditing as configured.
    pub fn new(config: &AccessConfig) -> Self {
        Self {
            state: Arc::default(),
            passwords: Passwords::new(config.bcrypt_cost),
            audit: config.audit_log.clone(),
            certificates_name_users: config.certificates_name_users,
            requires_authentication: config.requires_authentication,
            kind: config.token.clone(),
            simple: SimpleTokens::new(config.token_ttl),
        }
    }

    /// Whether callers must be identified: authentication or auditing is on.
    pub fn is_on(&self) -> bool {
        self.state.is_enabled() || self.audit.is_some()
    }

    /// Whether authentication is required, but not enabled.
    pub fn awaits_authentication(&self) -> bool {
        self.requires_authentication && !self.state.is_enabled()
    }

    /// The JWT keys, if any; they must be reloaded when their files change.
    pub(crate) fn token_keys(&self) -> Option<Arc<TokenKeys>> {
        match &self.kind {
            TokenKind::Jwt(keys) => Some(Arc::clone(keys)),
            TokenKind::Simple | TokenKind::None => None,
        }
    }

    /// Identifies the caller by its token, or else by its certificate.
    pub(crate) fn identify(&self, auth: &Auth, caller: &Caller) -> Result<Option<Identity>, Error> {
        let Some(token) = &caller.token else {
            let identity = |name: &Arc<str>| Identity { user: name.to_string(), revision: auth.revision() };
            return Ok(caller.certificate.as_ref().map(identity));
        };
        let (identity, _) = self.verify(auth, token)?;
        caller.authenticated.get_or_init(|| identity.clone());
        Ok(Some(identity))
    }

    /// The holder and the expiry of the token in a header, if this member accepts it. That counts as a use of it.
    pub fn verify_header(&self, auth: &Auth, header: &HeaderValue) -> Option<(Identity, TokenExpiry)> {
        self.verify(auth, caller::token_of(header)).ok()
    }

    fn verify(&self, auth: &Auth, token: &str) -> Result<(Identity, TokenExpiry), Error> {
        match &self.kind {
            TokenKind::Jwt(keys) => {
                let (signed, expiry) = keys.current().verify(token).ok_or(Denial::InvalidToken)?;
                // Some calls only require a user, and would not notice that this one was deleted.
                if signed.revision < auth.revision() && auth.user(&signed.user).is_none() {
                    return Err(Reject::OldAuthRevision.into());
                }
                Ok((auth.at_current_revision(signed), expiry))
            }
            TokenKind::Simple | TokenKind::None => {
                let identity = self.simple.verify(auth, token).ok_or(Denial::InvalidToken)?;
                Ok((identity, TokenExpiry::Idle(self.simple.ttl)))
            }
        }
    }

    /// Identifies the caller of a stream that is already open, whether or not its token has expired since.
    pub(crate) fn identify_again(&self, auth: &Auth, caller: &Caller) -> Result<Option<Identity>, Error> {
        // The token comes first: it may be newer than the state of this member when the stream was opened.
        match (self.identify(auth, caller), caller.authenticated.get()) {
            (Err(_), Some(identity)) => Ok(Some(auth.at_current_revision(identity.clone()))),
            (identified, _) => identified,
        }
    }

    /// Issues a token for a user whose password was verified at this auth revision.
    pub(crate) fn sign(&self, auth: &Auth, identity: &Identity) -> Result<String, Error> {
        match &self.kind {
            TokenKind::Simple => self
                .simple
                .sign(auth, identity)
                .ok_or_else(|| Error::internal("no key is available for signing tokens")),
            TokenKind::Jwt(keys) => keys.current().sign(identity),
            TokenKind::None => Err(errors::authentication_failed()),
        }
    }
}
