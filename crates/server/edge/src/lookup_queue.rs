//! The clients that wait for a round of `lookups`. Client threads add to it, and the follower takes from it.
//!
//! Invariant: [`Lookups::want`] returns the number of a round that has not begun.

use std::collections::BTreeSet;

use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::permissions::{Credential, Reader};

/// The maximum number of readers, and of tokens, that wait for one round. The round leaves further ones unknown.
const WANTED_MAX: usize = 4096;

/// The clients that wait for the next round.
#[derive(Default)]
pub(crate) struct Lookups {
    wanted: Mutex<Wanted>,
    pub(crate) round_wanted: Notify,
}

/// The clients of one round.
#[derive(Default)]
pub(crate) struct Wanted {
    /// The number of the last round that has begun.
    pub(crate) round: u64,
    pub(crate) readers: BTreeSet<Reader>,
    pub(crate) tokens: BTreeSet<HeaderValue>,
}

impl Lookups {
    /// Requests a round that includes these clients, and returns its number.
    pub(crate) fn want(&self, credentials: impl IntoIterator<Item = Credential>) -> u64 {
        let mut wanted = self.wanted.lock();
        for credential in credentials {
            match credential {
                Credential::Reader(reader) if wanted.readers.len() < WANTED_MAX => drop(wanted.readers.insert(reader)),
                Credential::Token(token) if wanted.tokens.len() < WANTED_MAX => drop(wanted.tokens.insert(token)),
                Credential::Reader(_) | Credential::Token(_) => {}
            }
        }
        self.round_wanted.notify_one();
        wanted.round + 1
    }

    /// Takes the clients that wait, with the number of their round.
    pub(crate) fn begin_round(&self) -> Wanted {
        let mut wanted = self.wanted.lock();
        wanted.round += 1;
        let next = Wanted { round: wanted.round, ..Wanted::default() };
        std::mem::replace(&mut wanted, next)
    }
}
