//! The server's source of time and random numbers.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base::Instant;
use jiff::Timestamp;

/// The uptime of the machine in microseconds. It is monotonic and keeps running while the machine is suspended, so a
/// node notices a suspension.
pub fn now() -> Instant {
    let uptime = platform::system().uptime();
    Instant(uptime.as_secs() * 1_000_000 + u64::from(uptime.subsec_micros()))
}

/// Sleeps until the next multiple of an interval, so that the polls of an idle member share their wake-ups.
pub fn next_poll(interval: Duration) -> tokio::time::Sleep {
    static START: LazyLock<tokio::time::Instant> = LazyLock::new(tokio::time::Instant::now);
    let polls = START.elapsed().as_nanos() / interval.as_nanos() + 1;
    tokio::time::sleep_until(*START + Duration::from_nanos_u128(polls * interval.as_nanos()))
}

/// A random number from the operating system, for identifiers and seeds.
pub fn random() -> u64 {
    getrandom::u64().expect("the operating system provides random numbers")
}

/// The wall-clock time in seconds since the Unix epoch, for display and for token expiry.
pub(crate) fn unix_seconds() -> u64 {
    unix_ms() / 1000
}

/// The wall-clock time in milliseconds since the Unix epoch.
pub fn unix_ms() -> u64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a Unix time as RFC 3339 in UTC. Saturates at the end of the supported range, in the year 9999.
pub(crate) fn utc(unix_s: u64) -> String {
    let time = i64::try_from(unix_s).ok().and_then(|seconds| Timestamp::from_second(seconds).ok());
    format!("{:.0}", time.unwrap_or(Timestamp::MAX))
}

#[cfg(test)]
mod tests {
    #[test]
    fn times_are_formatted_as_rfc_3339() {
        for (unix_s, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_868_800, "2000-03-01T00:00:00Z"),
            (1_709_164_800, "2024-02-29T00:00:00Z"),
            (1_767_323_045, "2026-01-02T03:04:05Z"),
        ] {
            assert_eq!(super::utc(unix_s), text);
        }
    }
}
