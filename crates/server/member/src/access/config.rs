//! Settings for authentication and auditing, and their defaults.

use std::sync::Arc;
use std::time::Duration;

use super::audit::AuditLog;
use super::token_keys::TokenKeys;

/// Settings for authentication and auditing.
#[derive(Debug, Clone)]
pub struct AccessConfig {
    /// The kind of token issued on authentication.
    pub token: TokenKind,
    /// How long a simple token stays valid after its last use.
    pub token_ttl: Duration,
    /// The bcrypt cost, from 4 to 31. Each increment doubles the hashing time.
    pub bcrypt_cost: u32,
    /// Whether a client without a token is authenticated by its certificate's common name.
    pub certificates_name_users: bool,
    /// Whether clients at other addresses are refused while authentication is disabled.
    pub requires_authentication: bool,
    /// The audit log, if there is one.
    pub audit_log: Option<AuditLog>,
}

impl Default for AccessConfig {
    fn default() -> Self {
        Self {
            token: TokenKind::Simple,
            token_ttl: Duration::from_secs(300),
            bcrypt_cost: 10,
            certificates_name_users: false,
            requires_authentication: false,
            audit_log: None,
        }
    }
}

/// The kind of token that clients receive when they authenticate.
#[derive(Debug, Clone)]
pub enum TokenKind {
    /// No token: users are identified by their certificates.
    None,
    /// A token that only the members of this cluster can verify.
    Simple,
    /// A JSON Web Token, which other programs can issue and verify.
    Jwt(Arc<TokenKeys>),
}

impl TokenKind {
    /// Parses etcd's `--auth-token`: `simple`, `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m`, or an empty
    /// string. `duration` parses the value of `ttl`.
    ///
    /// # Errors
    /// Returns a message that describes the invalid option and the expected syntax.
    pub fn parse(text: &str, duration: &dyn Fn(&str) -> Result<Duration, String>) -> Result<Self, String> {
        let (kind, options) = text.split_once(',').unwrap_or((text, ""));
        match kind {
            "" if options.is_empty() => Ok(Self::None),
            "simple" if options.is_empty() => Ok(Self::Simple),
            "simple" => Err(format!("simple has no options; remove '{options}', and see --auth-token-ttl")),
            "jwt" => TokenKeys::parse(options, duration).map(|keys| Self::Jwt(Arc::new(keys))),
            _ => Err(format!("'{text}' is neither simple nor jwt,sign-method=METHOD,priv-key=FILE")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn kinds_are_read_as_etcd_writes_them() {
        let parse = |text: &str| TokenKind::parse(text, &|_| Err("no duration".to_owned()));
        assert_matches!(parse("simple"), Ok(TokenKind::Simple));
        assert_matches!(parse(""), Ok(TokenKind::None));
        assert!(parse("other").is_err_and(|error| error.contains("neither simple nor jwt")));
        assert!(parse("jwt").is_err_and(|error| error.contains("sign-method")));
    }
}
