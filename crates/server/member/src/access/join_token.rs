//! Join tokens: random secrets that admit new nodes.
//!
//! Invariant: the cluster stores only the hash of a token, so neither its log nor a data directory reveals one.

use aws_lc_rs::digest;
use aws_lc_rs::error::Unspecified;

/// Generates a token. Its prefix keeps shells and YAML from reading it as a flag or a number.
pub fn generate() -> Result<String, Unspecified> {
    let mut secret = [0; 16];
    aws_lc_rs::rand::fill(&mut secret)?;
    Ok(format!("sinew-{:032x}", u128::from_be_bytes(secret)))
}

/// The SHA-256 hash of a token. A token is too long to guess, so it needs neither a salt nor a slow hash.
pub fn hash(token: &str) -> [u8; 32] {
    let digest = digest::digest(&digest::SHA256, token.as_bytes());
    digest.as_ref().try_into().expect("a SHA-256 hash has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_differ_and_their_hash_never_changes() {
        assert_ne!(generate(), generate());
        assert_eq!(hash("abc")[..4], [0xba, 0x78, 0x16, 0xbf]);
    }
}
