//! What a snapshot has besides keys, leases and users: the limits, and how the keys are partitioned.
//!
//! Invariant: two readings of unchanged settings are equal, so they contain no usage and no remaining time.

use api::sinew::v1::{AutoSettings, Limit};
use bytes::Bytes;
use prost::Message;

/// The API reports the remaining time of a limit, so its expiry is known only up to the latency of a request and the
/// differences between clocks.
const EXPIRY_TOLERANCE_MS: u64 = 10_000;

/// The settings of a cluster.
#[derive(Clone, PartialEq, Message)]
pub struct Settings {
    /// The limits, in the order of their names.
    #[prost(message, repeated, tag = "1")]
    pub limits: Vec<SavedLimit>,
    /// The thresholds of automatic splits and merges, if those are on.
    #[prost(message, optional, tag = "2")]
    pub auto: Option<AutoSettings>,
    /// The present partitions.
    #[prost(message, required, tag = "3")]
    pub partitions: Partitions,
}

/// A limit for clients. Limits that expire at nearly the same time are equal.
#[derive(Clone, Message)]
pub struct SavedLimit {
    /// The limit, without its usage and its duration.
    #[prost(message, required, tag = "1")]
    pub definition: Limit,
    /// When it expires, by the clock of the process that read it.
    #[prost(uint64, optional, tag = "2")]
    pub expires_unix_ms: Option<u64>,
}

/// How a cluster divides its keys.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Partitions {
    /// The number of partitions.
    #[prost(uint64, tag = "1")]
    pub count: u64,
    /// The keys at which ranges begin, in ascending order.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub bounds: Vec<Bytes>,
    /// The partition rules, in ascending order.
    #[prost(string, repeated, tag = "3")]
    pub rules: Vec<String>,
}

impl SavedLimit {
    /// Saves a limit that a cluster listed at this time.
    #[must_use]
    pub fn new(mut listed: Limit, unix_ms: u64) -> Self {
        listed.bounds.iter_mut().for_each(|bound| bound.used = 0.0);
        let remaining_ms = std::mem::take(&mut listed.duration_ms);
        Self { definition: listed, expires_unix_ms: (remaining_ms > 0).then(|| unix_ms.saturating_add(remaining_ms)) }
    }

    /// The limit with the duration that remains at this time, or `None` if it has expired.
    #[must_use]
    pub fn at(&self, unix_ms: u64) -> Option<Limit> {
        let remaining_ms = self.expires_unix_ms.map(|expires_ms| expires_ms.saturating_sub(unix_ms));
        (remaining_ms != Some(0)).then(|| Limit { duration_ms: remaining_ms.unwrap_or(0), ..self.definition.clone() })
    }

    /// Whether both limits expire at nearly the same time, or neither does.
    #[must_use]
    pub fn expires_with(&self, other: &Self) -> bool {
        match (self.expires_unix_ms, other.expires_unix_ms) {
            (Some(one), Some(other)) => one.abs_diff(other) <= EXPIRY_TOLERANCE_MS,
            (one, other) => one == other,
        }
    }
}

impl PartialEq for SavedLimit {
    fn eq(&self, other: &Self) -> bool {
        self.definition == other.definition && self.expires_with(other)
    }
}

#[cfg(test)]
mod tests {
    use api::sinew::v1::LimitBound;

    use super::*;

    fn listed(duration_ms: u64, used: f64) -> Limit {
        let bounds = vec![LimitBound { resource: "keys".into(), max: 3, used }];
        Limit { name: "a".into(), bounds, duration_ms, ..Limit::default() }
    }

    #[test]
    fn settings_have_these_bytes() {
        let settings = Settings {
            limits: vec![SavedLimit::new(listed(2, 1.0), 5)],
            auto: Some(AutoSettings { split_bytes: Some(9), ..AutoSettings::default() }),
            partitions: Partitions { count: 2, bounds: vec!["m".into()], rules: vec!["r".into()] },
        };
        let bytes = b"\x0a\x11\x0a\x0d\x0a\x01a\x2a\x08\x0a\x04keys\x10\x03\x10\x07\x12\x02\x08\x09\
            \x1a\x08\x08\x02\x12\x01m\x1a\x01r";
        assert_eq!(settings.encode_to_vec(), bytes);
    }

    #[test]
    fn a_limit_stays_equal_while_its_usage_and_its_remaining_time_change() {
        let saved = SavedLimit::new(listed(60_000, 1.0), 1_000);
        assert_eq!(saved, SavedLimit::new(listed(20_000, 2.0), 41_300));
        assert_ne!(saved, SavedLimit::new(listed(60_000, 1.0), 41_300));
        assert_ne!(saved, SavedLimit::new(listed(0, 1.0), 1_000));
        assert_eq!([60_999, 61_000].map(|unix_ms| saved.at(unix_ms)), [Some(listed(1, 0.0)), None]);
    }
}
