//! The replication factor: how many nodes hold each partition.

use std::fmt;
use std::str::FromStr;

/// The number of voting replicas of each partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Factor {
    /// One replica, which tolerates no failure.
    One,
    /// Three replicas, which tolerate one failure.
    Three,
    /// Five replicas, which tolerate two failures.
    Five,
    /// A replica on every node.
    All,
}

/// A text that names no replication factor.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid replication factor {0:?}: use 1, 3, 5 or all")]
pub struct BadFactor(String);

impl Factor {
    const EVERY: [Self; 4] = [Self::One, Self::Three, Self::Five, Self::All];

    /// The number of replicas; `None` for [`Factor::All`].
    #[must_use]
    pub const fn count(self) -> Option<usize> {
        match self {
            Self::One => Some(1),
            Self::Three => Some(3),
            Self::Five => Some(5),
            Self::All => None,
        }
    }
}

impl fmt::Display for Factor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count() {
            Some(count) => count.fmt(out),
            None => out.write_str("all"),
        }
    }
}

impl FromStr for Factor {
    type Err = BadFactor;

    fn from_str(text: &str) -> Result<Self, BadFactor> {
        Self::EVERY.into_iter().find(|factor| factor.to_string() == text).ok_or_else(|| BadFactor(text.to_owned()))
    }
}
