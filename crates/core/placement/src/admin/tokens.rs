//! The tokens that admit new nodes. The topology stores only their hashes.

use std::time::Duration;

use super::cluster::Cluster;
use super::refusal::{Refusal, TOKEN_TTL_MAX, TOKENS_MAX};
use crate::topology::{JoinToken, Topology};

impl Cluster {
    /// Adds a token, and deletes those that have expired.
    pub fn add_token(&self, token: JoinToken, now_unix_ms: u64) -> Result<Topology, Refusal> {
        let ttl = Duration::from_millis(token.expires_unix_ms.saturating_sub(now_unix_ms));
        if ttl.is_zero() || ttl > TOKEN_TTL_MAX {
            return Err(Refusal::BadTokenTtl);
        }
        let mut next = self.topology.next();
        next.tokens.retain(|other| other.expires_unix_ms > now_unix_ms && other.hash != token.hash);
        if next.tokens.len() >= TOKENS_MAX {
            return Err(Refusal::TooManyTokens);
        }
        next.tokens.push(token);
        Ok(next)
    }
}

/// Checks that a token with this hash is valid.
pub fn check_token(topology: &Topology, hash: &[u8; 32], now_unix_ms: u64) -> Result<(), Refusal> {
    let is_valid = topology.tokens.iter().any(|token| token.hash == *hash && token.expires_unix_ms > now_unix_ms);
    if is_valid { Ok(()) } else { Err(Refusal::BadToken) }
}
