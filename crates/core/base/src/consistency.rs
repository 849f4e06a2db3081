//! The consistency levels that a request can name in its metadata, and their text form.
//!
//! Clients and servers share these types. `procedures::consistency` decides whether a member's state meets a level.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use crate::Revision;

/// What a read must see.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consistency {
    /// Every write that was acknowledged before the read began.
    Strong,
    /// Every write that was acknowledged at least so long before.
    Bounded(Duration),
    /// Every write up to this revision, which the client has from an earlier response.
    Session(Revision),
    /// The revision that the request names.
    Snapshot,
    /// What the member has, and so what it has acknowledged since it started.
    Eventual,
}

impl Consistency {
    /// The key of a request's metadata that names the level.
    pub const METADATA: &str = "sinew-consistency";
}

impl FromStr for Consistency {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value))) {
            ("strong", None) => Ok(Self::Strong),
            ("snapshot", None) => Ok(Self::Snapshot),
            ("eventual", None) => Ok(Self::Eventual),
            ("bounded", age) => age
                .and_then(duration)
                .map(Self::Bounded)
                .ok_or("bounded needs a whole number of ms, s, m or h, as in bounded=500ms"),
            ("session", revision) => revision
                .and_then(|revision| revision.parse().ok().filter(|revision| *revision >= 0))
                .map(|revision| Self::Session(Revision(revision)))
                .ok_or("session needs the revision of an earlier response, as in session=42"),
            _ => Err("expected strong, bounded=AGE, session=REVISION, snapshot or eventual"),
        }
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Strong => f.write_str("strong"),
            Self::Bounded(age_max) => write!(f, "bounded={}ms", age_max.as_millis()),
            Self::Session(least) => write!(f, "session={}", least.0),
            Self::Snapshot => f.write_str("snapshot"),
            Self::Eventual => f.write_str("eventual"),
        }
    }
}

fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(|letter: char| !letter.is_ascii_digit())?);
    let (_, unit_ms) =
        [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)].into_iter().find(|known| known.0 == unit)?;
    Some(Duration::from_millis(number.parse::<u64>().ok()?.checked_mul(unit_ms)?))
}

/// Who must have a write before it is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ack {
    /// A majority, on its disks.
    Majority,
    /// Besides, every member shows it to reads of any level.
    All,
}

impl Ack {
    /// The key of a request's metadata that names it.
    pub const METADATA: &str = "sinew-ack";
}

impl FromStr for Ack {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "majority" => Ok(Self::Majority),
            "all" => Ok(Self::All),
            _ => Err("expected majority or all"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_read_from_text() {
        for (text, level) in [
            ("strong", Consistency::Strong),
            ("bounded=0ms", Consistency::Bounded(Duration::ZERO)),
            ("bounded=2m", Consistency::Bounded(Duration::from_secs(120))),
            ("session=42", Consistency::Session(Revision(42))),
            ("snapshot", Consistency::Snapshot),
            ("eventual", Consistency::Eventual),
        ] {
            assert_eq!(text.parse(), Ok(level));
            assert_eq!(level.to_string().parse(), Ok(level));
        }
    }

    #[test]
    fn an_invalid_consistency_level_is_refused_with_advice() {
        for (advice, wrong) in [
            ("expected strong", &["", "weak", "Strong", "strong=1", "snapshot=5"][..]),
            ("bounded=500ms", &["bounded", "bounded=5", "bounded=s", "bounded=1.5s", "bounded=9999999999999999h"]),
            ("session=42", &["session", "session=", "session=-1", "session=x", "session=9223372036854775808"]),
        ] {
            for text in wrong {
                assert!(text.parse::<Consistency>().is_err_and(|said| said.contains(advice)), "{text}");
            }
        }
    }
}
