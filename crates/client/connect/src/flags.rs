//! Go-style flags on top of clap: `--flag=false`, durations such as `1m30s`, sizes, and values from the environment.

use std::any::TypeId;
use std::ffi::OsString;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use clap::builder::{OsStringValueParser, StringValueParser, TypedValueParser};
use clap::{Arg, ArgAction, Command};

const DURATION_ADVICE: &str = "expected a number and a unit (ms, s, m, h, d or w), for example 500ms, 1m30s or 30d";

/// Lets every switch of `command` and its subcommands take a value too (`--prefix=false`), and be repeated.
pub fn go_style(command: Command) -> Command {
    let names: Vec<String> = command.get_subcommands().map(|sub| sub.get_name().to_owned()).collect();
    let mut command = command.args_override_self(true).mut_args(switch);
    for name in names {
        command = command.mut_subcommand(name, go_style);
    }
    command
}

fn switch(argument: Arg) -> Arg {
    if !matches!(argument.get_action(), ArgAction::SetTrue) {
        return argument;
    }
    // Some switches default to true.
    let default = argument.get_default_values().first().cloned().unwrap_or_else(|| "false".into());
    argument
        .action(ArgAction::Set)
        .num_args(0..=1)
        .require_equals(true)
        .default_value(default)
        .default_missing_value("true")
        .value_parser(go_bool)
        .hide_default_value(true)
        .hide_possible_values(true)
        .value_name("BOOL")
}

/// Makes an integer argument accept Go's integer syntax. A [`go_size`] does so already.
pub fn go_number(argument: Arg) -> Arg {
    let found = argument.get_value_parser().type_id();
    if argument.get_value_names().is_some_and(|names| names == ["BYTES"]) {
        argument
    } else if found == TypeId::of::<i64>() {
        argument.value_parser(go_integer::<i64>)
    } else if found == TypeId::of::<u64>() {
        argument.value_parser(go_integer::<u64>)
    } else if found == TypeId::of::<usize>() {
        argument.value_parser(go_integer::<usize>)
    } else if found == TypeId::of::<u32>() {
        argument.value_parser(go_integer::<u32>)
    } else if found == TypeId::of::<u8>() {
        argument.value_parser(go_integer::<u8>)
    } else {
        argument
    }
}

/// Parses a path that may be empty, because scripts write `--cacert="$CACERT"` even if the variable is unset.
pub fn any_file() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

/// Parses an item of a comma-separated list, without the white space around it. A blank item is kept, because an empty
/// one can select a default, such as accepting every certificate.
pub fn list_item() -> impl TypedValueParser<Value = String> {
    StringValueParser::new().map(|text| if text.trim().is_empty() { text } else { text.trim().to_owned() })
}

/// Parses a boolean as Go does.
pub fn go_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

/// Parses a duration as Go does (`300ms`, `1m30s`, `1.5h`), or as people write one (`30d`, `2 weeks`, `1h 30min`).
///
/// etcd's flags need all of Go's syntax, so jiff's parser cannot be used: it rejects `.5s`, `30s1m` and `1.5h30m`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let text = text.trim();
    let mut rest = text.trim_prefix('+');
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    let mut seconds = 0.0;
    loop {
        let (digits, after) = split_while(rest, |character| character.is_ascii_digit() || character == '.');
        let number: f64 = digits.parse().map_err(|_| DURATION_ADVICE)?;
        if digits == text {
            return Err(format!("expected a number and a unit, for example {text}s, {text}m, {text}h or {text}d"));
        }
        let (unit, after) = split_while(after.trim_start(), char::is_alphabetic);
        seconds += number * unit_seconds(unit)?;
        if after.is_empty() {
            return Duration::try_from_secs_f64(seconds).map_err(|_| "the duration is too long".to_owned());
        }
        rest = after.trim_prefix(',').trim_start();
    }
}

/// Parses a [`duration`], or a number of seconds without a unit.
pub fn duration_or_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.map_or_else(|| duration(text), Ok)
}

fn split_while(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|character| !matches(character)).unwrap_or(text.len()))
}

fn unit_seconds(unit: &str) -> Result<f64, &'static str> {
    if unit == "M" {
        return Err("M could mean minutes or months; write m for minutes, or days, such as 30d for a month");
    }
    match unit.to_lowercase().as_str() {
        "ns" | "nsec" | "nanosecond" | "nanoseconds" => Ok(1e-9),
        "us" | "µs" | "μs" | "usec" | "microsecond" | "microseconds" => Ok(1e-6),
        "ms" | "msec" | "millisecond" | "milliseconds" => Ok(1e-3),
        "s" | "sec" | "secs" | "second" | "seconds" => Ok(1.0),
        "m" | "min" | "mins" | "minute" | "minutes" => Ok(60.0),
        "h" | "hr" | "hrs" | "hour" | "hours" => Ok(3600.0),
        "d" | "day" | "days" => Ok(86_400.0),
        "w" | "wk" | "wks" | "week" | "weeks" => Ok(604_800.0),
        "mo" | "mos" | "mon" | "month" | "months" => Err("months differ in length; write days, such as 30d"),
        "y" | "yr" | "yrs" | "year" | "years" => Err("years differ in length; write days, such as 365d"),
        _ => Err(DURATION_ADVICE),
    }
}

/// Parses a number of bytes with an optional unit: `1500`, `1.5MB` or `64MiB`.
pub fn size<T: TryFrom<i128>>(text: &str) -> Result<T, String> {
    let bytes = text.parse::<i128>().or_else(|_| {
        let has_unit = text.ends_with(|last: char| last.is_ascii_alphabetic());
        // A size that overflows becomes the maximum.
        let size = text.parse::<ByteSize>().ok().filter(|size| has_unit && size.as_u64() < u64::MAX);
        size.map(|size| size.as_u64().into()).ok_or("expected bytes with an optional unit, such as 1500, 20MB or 64MiB")
    });
    T::try_from(bytes?).map_err(|_| "the size is negative or too large".to_owned())
}

/// Like [`size`], within a range.
pub fn size_in<T>(range: RangeInclusive<T>) -> impl Fn(&str) -> Result<T, String> + Clone
where
    T: TryFrom<i128> + PartialOrd + Display + Clone,
{
    move |text| {
        let outside = || format!("{text} is not in {}..={}", range.start(), range.end());
        Some(size(text)?).filter(|bytes| range.contains(bytes)).ok_or_else(outside)
    }
}

/// Parses a [`size`], or else an integer as Go does.
pub fn go_size<T: TryFrom<i128>>(text: &str) -> Result<T, String> {
    go_integer(text).or_else(|_| size(text))
}

/// Parses an integer as Go does: `100`, `0x64`, `0b1100100`, `0o144`, `0144` (octal) or `1_000`.
fn go_integer<T: TryFrom<i128>>(text: &str) -> Result<T, String> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, text.trim_prefix('+')),
    };
    let lower = digits.to_lowercase();
    let with_base = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8)]
        .into_iter()
        .find_map(|(prefix, base)| lower.strip_prefix(prefix).filter(|rest| !rest.is_empty()).map(|rest| (rest, base)));
    let (digits, base) = with_base.unwrap_or((&lower, 10));
    // `from_str_radix` would accept a second sign.
    let is_plain = !lower.starts_with('_') && !digits.contains(['+', '-']);
    let number = i128::from_str_radix(&digits.replace('_', ""), base).ok().filter(|_| is_plain);
    let number = number.ok_or("expected a whole number without a unit")?;
    T::try_from(sign * number).map_err(|_| "the number is out of range".to_owned())
}

/// Inserts `--flag=value` at position `at` of `arguments` for every long flag of `command` that is not in `arguments`
/// and is set in the environment under one of `prefixes` (the first match wins). Returns the new arguments, and the
/// inserted flags with the names of their variables.
pub fn with_environment(
    arguments: Vec<OsString>,
    at: usize,
    command: &Command,
    prefixes: &[&str],
    lookup: &dyn Fn(&str) -> Option<OsString>,
) -> (Vec<OsString>, Vec<(String, String)>) {
    let mut inserted = Vec::new();
    let mut used = Vec::new();
    for argument in command.get_arguments() {
        let Some(long) = argument.get_long() else { continue };
        if matches!(long, "help" | "version") || is_given(&arguments, long, argument.get_short()) {
            continue;
        }
        let variable = long.replace('-', "_").to_uppercase();
        for prefix in prefixes {
            let name = format!("{prefix}{variable}");
            if let Some(value) = lookup(&name).filter(|value| !value.is_empty()) {
                let mut flag = OsString::from(format!("--{long}="));
                flag.push(value);
                inserted.push(flag);
                used.push((long.to_owned(), name));
                break;
            }
        }
    }
    let mut arguments = arguments;
    let at = at.min(arguments.len());
    arguments.splice(at..at, inserted);
    (arguments, used)
}

fn is_given(arguments: &[OsString], long: &str, short: Option<char>) -> bool {
    arguments.iter().take_while(|argument| *argument != "--").any(|argument| {
        let Some(text) = argument.to_str() else { return false };
        if let Some(flag) = text.strip_prefix("--") {
            return flag == long || flag.strip_prefix(long).is_some_and(|rest| rest.starts_with('='));
        }
        match (text.strip_prefix('-'), short) {
            (Some(flag), Some(short)) => flag.starts_with(short),
            _ => false,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_go_reads_them() {
        assert_eq!(duration("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("1.5h"), Ok(Duration::from_secs(5400)));
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("0"), Ok(Duration::ZERO));
        assert_eq!([".5s", "+5.s", "30s1m", "1.5m30s"].map(duration), [0.5, 5.0, 90.0, 120.0].map(seconds));
    }

    fn seconds(count: f64) -> Result<Duration, String> {
        Duration::try_from_secs_f64(count).map_err(|error| error.to_string())
    }

    #[test]
    fn durations_are_read_as_people_write_them() {
        for (expected, texts) in [
            ("720h", &["30d", "30 days", "30D", "4w2d", "4 Weeks, 2 days", " 30d\r\n", "30\u{a0}d"][..]),
            ("90m", &["1h 30m", "90 min", "1.5 hours", "1 hr 30 mins", "5400 s"]),
            ("36h", &["1.5d", "1d12h"]),
        ] {
            for text in texts {
                assert_eq!(duration(text), duration(expected), "{text}");
            }
        }
        assert_eq!(["7", "0.5", "2 min"].map(duration_or_seconds), [7.0, 0.5, 120.0].map(seconds));
    }

    #[test]
    fn an_ambiguous_duration_is_refused_with_advice() {
        for (advice, texts) in [
            ("30s, 30m, 30h or 30d", &["30"][..]),
            ("minutes or months", &["1M", "1H30M"]),
            ("write days", &["1mo", "3 months", "1y", "1 Year"]),
            ("too long", &["99999999999999999999999h"]),
            (DURATION_ADVICE, &["", "s", "-5s", "5s3", "1..5s", "1,5h", "1 000s", "1:30", "1h,", "2 hours ago"]),
        ] {
            for text in texts {
                assert!(duration(text).is_err_and(|error| error.contains(advice)), "{text}");
            }
        }
    }

    #[test]
    fn sizes_have_an_optional_unit() {
        let sizes = ["0", "0100", "1.5kB", "20MB", "64 MiB", "2gib"].map(size::<u64>);
        assert_eq!(sizes, [0, 100, 1500, 20_000_000, 64 << 20, 2 << 30].map(Ok));
        for wrong in ["", "MB", "1.5", "-1", "-1MB", "5 parsecs", "1e30", "99999999999999PB", "18446744073709551616"] {
            assert!(size::<u64>(wrong).is_err(), "{wrong}");
        }
        assert_eq!(["-1", "0x1B", "1KiB"].map(go_size::<i64>), [-1, 27, 1024].map(Ok));
        assert_eq!(size_in(1..=1000_u32)("1KiB"), Err("1KiB is not in 1..=1000".to_owned()));
    }

    #[test]
    fn numbers_are_read_as_go_reads_them() {
        for (text, number) in [
            ("100", 100),
            ("0", 0),
            ("-1", -1),
            ("0x100000000", 1 << 32),
            ("0XfF", 255),
            ("0b101", 5),
            ("0o17", 15),
            ("017", 15),
            ("8_589_934_592", 8_589_934_592),
        ] {
            assert_eq!(go_integer::<i64>(text), Ok(number), "{text}");
        }
        for wrong in ["", "-", "_1", "8GB", "0x", "1.5", "--1", "09", "0x-1", " 1", "1e9"] {
            assert!(go_integer::<i64>(wrong).is_err(), "{wrong}");
        }
        assert!(go_integer::<u64>("-1").is_err_and(|error| error.contains("out of range")));
        assert!(go_integer::<u8>("256").is_err());
    }

    #[test]
    fn switches_take_values_and_may_be_repeated() {
        let switch = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
        let command =
            || go_style(Command::new("x").args([switch("a"), switch("on").default_value("true")]).arg(Arg::new("k")));
        let parse = |words: &[&str]| {
            let matches = command().try_get_matches_from(words)?;
            Ok::<_, clap::Error>((matches.get_flag("a"), matches.get_one::<String>("k").cloned()))
        };
        let is_on = |words: &[&str]| command().try_get_matches_from(words).expect("fine").get_flag("on");
        assert!(is_on(&["x"]) && is_on(&["x", "--on"]) && !is_on(&["x", "--on=false"]));
        assert_eq!(parse(&["x"]).unwrap(), (false, None));
        assert_eq!(parse(&["x", "--a", "k"]).unwrap(), (true, Some("k".to_owned())));
        assert_eq!(parse(&["x", "--a=false", "--a=true", "--a=F"]).unwrap(), (false, None));
        assert!(parse(&["x", "--a=maybe"]).is_err());
    }

    #[test]
    fn environment_supplies_flags_missing_from_the_command_line() {
        let command = Command::new("x").arg(Arg::new("name").long("name")).arg(Arg::new("w").long("out").short('w'));
        let lookup = |name: &str| match name {
            "SINEW_NAME" => Some("one".into()),
            "ETCD_NAME" => Some("two".into()),
            "ETCD_OUT" => Some("json".into()),
            _ => None,
        };
        let expand = |words: &[&str]| {
            let words = words.iter().map(OsString::from).collect();
            with_environment(words, 1, &command, &["SINEW_", "ETCD_"], &lookup)
        };
        let (arguments, used) = expand(&["x", "--", "--name"]);
        assert_eq!(arguments, ["x", "--name=one", "--out=json", "--", "--name"]);
        let pair = |flag: &str, variable: &str| (flag.to_owned(), variable.to_owned());
        assert_eq!(used, [pair("name", "SINEW_NAME"), pair("out", "ETCD_OUT")]);
        assert_eq!(expand(&["x", "--name=a", "-wfields"]).0, ["x", "--name=a", "-wfields"]);
        assert_eq!(expand(&["x", "--name", "a", "--outer"]).0, ["x", "--out=json", "--name", "a", "--outer"]);
    }

    #[test]
    fn items_of_a_list_are_trimmed_but_never_emptied() {
        let command = Command::new("x").arg(Arg::new("list").value_delimiter(',').value_parser(list_item()));
        let matches = command.get_matches_from(["x", "a, b c\r, ,"]);
        assert_eq!(matches.get_many::<String>("list").expect("a list").collect::<Vec<_>>(), ["a", "b c", " ", ""]);
    }
}
