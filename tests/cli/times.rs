//! Every flag with a duration or a time accepts it as people type it.

use crate::support::cli::Cli;

/// Parses a flag without running its command. Values are validated in order, so an invalid one precedes the help.
fn parse(line: &str, value: &str) -> Cli {
    Cli::new(line.split(' ')).args([value, "--help"])
}

#[test]
fn flags_accept_times_and_durations_as_people_type_them() {
    for line in [
        "backup run archive --retention",
        "backup run archive --snapshot-every",
        "limit set name --for",
        "partition auto --merge-after",
        "snapshot save --every",
        "status --timeout",
        "top --interval",
        "job work --ttl",
        "bench --duration",
        "check perf --duration",
        "sim --duration",
        "edge --upstream-timeout",
        "serve --corrupt-check-time",
    ] {
        parse(line, "0d 10 min").succeeds();
        parse(line, "1M").fails(2, "minutes or months");
    }
    for line in ["backup extract --to-time", "revert --to-time", "events --since"] {
        parse(line, "2027-01-31 09:58:00 +0000 UTC").succeeds();
        parse(line, "2027-01-31 09:58").fails(2, "expected a time with an offset: add UTC");
    }
}
