//! Parses the times in flags, as people type them and as other programs print them. See `docs/times.md`.
//!
//! Invariant: a time zone is never guessed. That rules out jiff's parser for RFC 2822, which reads `CET` as UTC.

use archive::time;
use connect::flags::duration;
use jiff::civil::DateTime;
use jiff::fmt::strtime;
use jiff::tz::Offset;

const EXPECTED: &str = "expected a time with an offset";

/// The formats without their zone, as the parts before and after the time of day.
const DATES: [(&str, &str); 7] = [
    ("%F ", ""),
    ("%FT", ""),
    // systemd.
    ("%a %F ", ""),
    // `date -R` and HTTP.
    ("%a %d %b %Y ", ""),
    ("%d %b %Y ", ""),
    // `date` in the English locales.
    ("%a %b %d ", " %Y"),
    ("%a %d %b ", " %Y"),
];
const TIMES_OF_DAY: [&str; 4] = ["%H:%M:%S%.f", "%H:%M", "%I:%M:%S %p", "%I:%M %p"];

/// Parses a time with an offset, or a duration before now, into milliseconds since the Unix epoch.
pub(crate) fn parse_time(text: &str) -> Result<u64, String> {
    parse_at(text.trim(), time::now_ms())
}

fn parse_at(text: &str, now_ms: u64) -> Result<u64, String> {
    if let Some(unix_ms) = time::parse(text) {
        return Ok(unix_ms);
    }
    let examples = format!("{EXPECTED}, such as \"2027-01-31 09:58 UTC\" or 2027-01-31T10:58:00+01:00");
    if !text.contains([':', '-', '/']) {
        let ago = duration(text.trim_suffix(" ago"));
        let ago = ago.map_err(|advice| format!("{examples}, or a duration before now: {advice}"))?;
        return Ok(now_ms.saturating_sub(ago.as_millis().try_into().unwrap_or(u64::MAX)));
    }
    let text = text.to_uppercase().replace("UTC", " UTC");
    // Go appends the reading of its monotonic clock.
    let words = text.split_whitespace().map(|word| word.trim_end_matches(',')).filter(|word| !word.starts_with("M="));
    let (zones, rest): (Vec<_>, Vec<_>) = words.partition(|word| offset(word).is_some() || is_zone_name(word));
    let Some(local) = date_and_time(&rest.join(" ")) else {
        return Err(format!("{examples}, or a duration before now, such as 10m"));
    };
    let mut offsets = zones.iter().filter_map(|word| offset(word));
    match (offsets.next(), zones.first()) {
        (Some(first), _) if offsets.all(|other| other == first) => {
            let unix_ms = first.to_timestamp(local).ok().and_then(|time| time.as_millisecond().try_into().ok());
            unix_ms.ok_or_else(|| "the year must have four digits, and be 1970 or later".to_owned())
        }
        (Some(_), _) => Err(format!("{EXPECTED}, but found several: keep only one of {}", zones.join(" and "))),
        (None, Some(name)) => Err(format!("{EXPECTED}: replace {name} with its offset from UTC, in the form +01:00")),
        (None, None) => Err(format!("{EXPECTED}: add UTC, or the offset of your time zone in the form +01:00")),
    }
}

fn offset(word: &str) -> Option<Offset> {
    if matches!(word, "UTC" | "GMT" | "Z") {
        return Some(Offset::UTC);
    }
    ["%z", "%:::z"].iter().find_map(|format| strtime::parse(format, word).ok()?.offset())
}

/// Whether a word could be an abbreviation such as `CST`, which stands for different offsets in different countries.
fn is_zone_name(word: &str) -> bool {
    (3..=5).contains(&word.len())
        && word.bytes().all(|byte| byte.is_ascii_alphabetic())
        && ["%a", "%b"].iter().all(|format| strtime::parse(format, word).is_err())
}

fn date_and_time(text: &str) -> Option<DateTime> {
    let formats = DATES.iter().flat_map(|(before, after)| TIMES_OF_DAY.map(|time| [before, time, after].concat()));
    formats.filter_map(|format| strtime::parse(format, text).ok()).find_map(|parsed| parsed.to_datetime().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<String, String> {
        parse_at(text, time::parse("2027-01-03T23:58:00Z").expect("a time")).map(time::format)
    }

    #[test]
    fn times_are_read_as_people_and_programs_write_them() {
        for text in [
            "2027-01-03T21:58:00.000Z",
            "20270103T215800Z",
            "2027-01-03T22:58+01:00",
            "2027-01-03T22:58:00.000+0100",
            "2027-01-03 21:58:00+00",
            "2027-01-03 21:58:00 UTC",
            "2027-01-03T21:58:00UTC",
            "2027-1-3 21:58 utc",
            "2027-01-03 9:58 pm UTC",
            "2027-01-03 21:58:00 +0000",
            "2027-01-04 03:28 +05:30",
            "2027-01-03 21:58:00 +0000 UTC",
            "2027-01-03 22:58:00.000000123 +0100 CET m=+0.000012",
            "2027-01-03 18:58:00 -0300 -03",
            "Sun Jan  3 21:58:00 UTC 2027",
            "Sun Jan  3 09:58:00 PM UTC 2027",
            "Sun  3 Jan 21:58:00 UTC 2027",
            "Sun 03 Jan 2027 09:58:00 PM UTC",
            "Sun, 03 Jan 2027 16:58:00 -0500",
            "Sun, 03 Jan 2027 21:58:00 GMT",
            "Sun Jan 3 22:58:00 2027 +0100",
            "Sun 2027-01-03 21:58:00 UTC",
            "2h",
            "2 hours ago",
            "1h 60min ago",
        ] {
            assert_eq!(check(text).as_deref(), Ok("2027-01-03T21:58:00.000Z"), "{text}");
        }
    }

    #[test]
    fn an_ambiguous_time_is_refused_with_advice() {
        for (advice, texts) in [
            ("add UTC", &["2027-01-03T21:58:00", "2027-01-03 21:58", "Sun Jan 3 21:58:00 2027"][..]),
            ("replace CET", &["Sun, 03 Jan 2027 21:58:00 CET", "Sun 2027-01-03 21:58:00 CET"]),
            ("keep only one", &["2027-01-03 21:58 +0100 UTC"]),
            ("1970 or later", &["1969-12-31 23:59 UTC", "03-01-27 21:58 UTC"]),
            ("write days", &["1 month ago"]),
            ("10s, 10m", &["10"]),
            (EXPECTED, &["", "21:58", "2027-01-03", "01/03/2027 21:58 UTC", "2027-01-03 21:58 UTC+1", "-2h"]),
            (EXPECTED, &["2027-02-30 21:58 UTC", "Mon 2027-01-03 21:58 UTC", "2027-01-03 21:58 PM UTC"]),
        ] {
            for text in texts {
                assert!(check(text).is_err_and(|error| error.contains(advice)), "{text}: {:?}", check(text));
            }
        }
    }
}
