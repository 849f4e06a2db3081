//! Times as the archive stores them, in milliseconds since the Unix epoch, and as users read them.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;

/// The time of the system's clock.
#[must_use]
pub fn now_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    since_epoch.as_millis().try_into().unwrap_or(u64::MAX)
}

/// RFC 3339 in UTC, with milliseconds, so that a printed time selects the same point again.
#[must_use]
pub fn format(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|unix_ms| Timestamp::from_millisecond(unix_ms).ok());
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}

/// Parses a time in ISO 8601 with an offset, which is not before the epoch. It is strict, because it also decides which
/// objects are snapshots.
#[must_use]
pub fn parse(text: &str) -> Option<u64> {
    text.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_an_offset() {
        assert_eq!(format(1500), "1970-01-01T00:00:01.500Z");
        assert_eq!(["1970-01-01T00:00:01.500Z", "1970-01-01 01:00:01.5+01:00"].map(parse), [Some(1500); 2]);
        assert_eq!(["1970-01-01T00:00:01", "1970-01-01", "1969-12-31T23:59:59Z", ""].map(parse), [None; 4]);
    }
}
