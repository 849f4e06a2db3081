//! Parses a task file: one JSON task per line.
//!
//! Invariant: the result is either all tasks, or only errors with their line numbers. Files saved by other systems'
//! editors and by spreadsheets are accepted where that is unambiguous: with a byte order mark, in UTF-16, with `\r\n`,
//! or with a whole line in quotes.

use std::collections::BTreeMap;

use base::limits::KEY_BYTES_MAX;
use bytes::Bytes;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::job::TASKS_MAX;
use crate::keys::SHARED_KEY_BYTES_MAX;
use crate::record::Task;

/// The largest payload. Only the command line has a lower limit.
pub const PAYLOAD_BYTES_MAX: usize = 1_000_000;
/// Parsing stops after this many invalid lines.
const ERRORS_MAX: usize = 10;
/// The lowest priority.
const PRIORITY_MAX: u64 = 9;

const ADVICE: &str = "write {\"target\": \"KEY\"}, {\"payload\": ...} or a quoted string; \"key\" and \"priority\" \
                      are optional";

/// The tasks in `bytes`, each with at most `payload_max` bytes.
///
/// # Errors
/// One message for each wrong line, with its number.
pub fn read(bytes: &[u8], payload_max: usize) -> Result<Vec<Task>, Vec<String>> {
    let text = text(bytes).map_err(|error| vec![error])?;
    let (mut tasks, mut errors) = (Vec::new(), Vec::new());
    // A spreadsheet adds empty cells, and no JSON ends with their separators.
    let lines =
        text.lines().flat_map(|line| line.split('\r')).map(|line| line.trim().trim_end_matches([',', ';', '\t']));
    let lines = lines.enumerate().filter(|(_, line)| !line.is_empty());
    // A parsed task takes much more memory than its line.
    check_count(lines.clone().take(TASKS_MAX + 1).count()).map_err(|error| vec![error])?;
    for (at, line) in lines {
        match task(line, payload_max) {
            Ok(task) => tasks.push(task),
            Err(error) => errors.push(format!("line {}: {error}", at + 1)),
        }
        if errors.len() == ERRORS_MAX {
            errors.push("and perhaps more".to_owned());
            break;
        }
    }
    if errors.is_empty() { Ok(tasks) } else { Err(errors) }
}

/// Decodes a UTF-8 or UTF-16 file.
///
/// # Errors
/// The file has another encoding, or is corrupt.
pub fn text(bytes: &[u8]) -> Result<String, String> {
    let invalid = |_| "the UTF-16 file is truncated or corrupt: save it again as UTF-8".to_owned();
    match bytes {
        [0xff, 0xfe, rest @ ..] => return String::from_utf16le(rest).map_err(invalid),
        [0xfe, 0xff, rest @ ..] => return String::from_utf16be(rest).map_err(invalid),
        _ => {}
    }
    let bytes = bytes.trim_prefix("\u{feff}".as_bytes());
    match std::str::from_utf8(bytes) {
        Ok(text) if text.contains('\0') => Err("the file has zero bytes: save it as UTF-8".to_owned()),
        Ok(text) => Ok(text.to_owned()),
        Err(error) => {
            let line = bytes[..error.valid_up_to()].iter().filter(|&&byte| byte == b'\n').count() + 1;
            Err(format!("line {line}: this is not UTF-8: save the file as UTF-8"))
        }
    }
}

fn task(line: &str, payload_max: usize) -> Result<Task, String> {
    let unquoted = unquoted(line);
    let line = unquoted.as_deref().unwrap_or(line);
    let value: &RawValue = serde_json::from_str(line).map_err(|error| explained(line, &error))?;
    let task = match value.get().as_bytes().first() {
        Some(b'{') => of_fields(serde_json::from_str(line).map_err(|error| explained(line, &error))?)?,
        Some(b'"' | b'-' | b'0'..=b'9') => Task { payload: payload(value)?, ..Task::default() },
        _ => return Err(format!("this is not a task: {ADVICE}")),
    };
    check(&task, payload_max)?;
    Ok(task)
}

/// Checks the number of tasks in a job.
///
/// # Errors
/// The number exceeds the limit.
pub fn check_count(tasks: usize) -> Result<(), String> {
    match tasks <= TASKS_MAX {
        true => Ok(()),
        false => Err(format!("a job has at most {TASKS_MAX} tasks: split it into several jobs")),
    }
}

/// Checks that the target of a task, if any, is a valid key.
///
/// # Errors
/// The target is too long.
pub fn check_target(task: &Task) -> Result<(), String> {
    match task.target.as_ref().map_or(0, String::len) {
        0..=KEY_BYTES_MAX => Ok(()),
        bytes => Err(format!("its target has {bytes} bytes, and a key has at most {KEY_BYTES_MAX}")),
    }
}

/// Validates a task.
///
/// # Errors
/// A field is out of bounds.
pub fn check(task: &Task, payload_max: usize) -> Result<(), String> {
    check_target(task)?;
    if task.payload.len() > payload_max {
        let bytes = task.payload.len();
        let flag = if payload_max < PAYLOAD_BYTES_MAX { ", or raise --task-bytes" } else { "" };
        return Err(format!(
            "its payload has {bytes} bytes, but the limit is {payload_max}: store it elsewhere and refer to it{flag}"
        ));
    }
    if task.key.as_ref().is_some_and(|key| key.is_empty() || key.len() > SHARED_KEY_BYTES_MAX) {
        return Err(format!("\"key\" must be a string of 1 to {SHARED_KEY_BYTES_MAX} bytes"));
    }
    if u64::from(task.priority) > PRIORITY_MAX {
        return Err("\"priority\" is a number from 0 (first) to 9".to_owned());
    }
    Ok(())
}

fn explained(line: &str, error: &serde_json::Error) -> String {
    if line.contains(['\u{201c}', '\u{201d}', '\u{201e}']) {
        return "it has typographic quotes: JSON requires plain ones (\")".to_owned();
    }
    let text = error.to_string();
    // The parser sees one line at a time, so its line number is always 1.
    format!("this is not valid JSON ({}): {ADVICE}", text.replace(" at line 1 column", " at column"))
}

/// Undoes CSV quoting: the whole line in quotes, with each inner quote doubled.
fn unquoted(line: &str) -> Option<String> {
    let inner = line.strip_circumfix('"', '"')?;
    let is_cell = (inner.starts_with("{\"\"") || inner.starts_with("\"\"")) && !inner.replace("\"\"", "").contains('"');
    is_cell.then(|| inner.replace("\"\"", "\""))
}

/// A text without its quotes; anything else as it was written, because parsing rounds numbers and sorts fields.
fn payload(value: &RawValue) -> Result<Bytes, String> {
    let written = value.get();
    match written.starts_with('"') {
        true => serde_json::from_str::<String>(written).map(Bytes::from).map_err(|error| explained(written, &error)),
        false => Ok(Bytes::copy_from_slice(written.as_bytes())),
    }
}

fn of_fields(fields: BTreeMap<String, &RawValue>) -> Result<Task, String> {
    let mut task = Task::default();
    let mut says_what = false;
    for (name, value) in fields {
        if name == "payload" {
            (task.payload, says_what) = (payload(value)?, true);
            continue;
        }
        let value: Value = serde_json::from_str(value.get()).map_err(|error| explained(value.get(), &error))?;
        match (name.as_str(), value) {
            ("target", Value::String(key)) if !key.is_empty() => {
                (task.target, says_what) = (Some(key), true);
            }
            ("target", _) => return Err("\"target\" is the name of a key, in quotes".to_owned()),
            ("key", Value::String(key)) => task.key = Some(key),
            ("key", _) => return Err(format!("\"key\" must be a string of 1 to {SHARED_KEY_BYTES_MAX} bytes")),
            ("priority", value) => {
                let priority = value.as_u64().and_then(|priority| u8::try_from(priority).ok());
                task.priority = priority.ok_or("\"priority\" is a number from 0 (first) to 9")?;
            }
            (other, _) => return Err(format!("a task has no {other:?} field: {ADVICE}")),
        }
    }
    if says_what { Ok(task) } else { Err(format!("the task has neither a target nor a payload: {ADVICE}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINES: &str =
        "{\"target\": \"m/1\", \"key\": \"rack\", \"priority\": 3}\n\n\"two words\"\n{\"payload\": {\"n\": 1}}\n7\n";

    fn payloads(bytes: &[u8]) -> Vec<String> {
        let tasks = read(bytes, 100).unwrap();
        tasks.iter().map(|task| String::from_utf8(task.payload.to_vec()).unwrap()).collect()
    }

    fn errors(text: &str) -> String {
        read(text.as_bytes(), 100).unwrap_err().join("\n")
    }

    #[test]
    fn a_line_is_a_task() {
        let tasks = read(LINES.as_bytes(), 100).unwrap();
        let first = Task { target: Some("m/1".into()), key: Some("rack".into()), priority: 3, payload: Bytes::new() };
        assert_eq!(tasks[0], first);
        assert_eq!(payloads(LINES.as_bytes()), ["", "two words", "{\"n\": 1}", "7"]);
    }

    #[test]
    fn payloads_stay_as_they_were_written() {
        let object = r#"{"z":123456789012345678901234, "a":1.10}"#;
        let lines = format!("{{\"payload\": {object} }}\n1.10\n-1e999");
        assert_eq!(payloads(lines.as_bytes()), [object, "1.10", "-1e999"]);
    }

    #[test]
    fn files_of_other_systems_mean_the_same() {
        let expected = payloads(LINES.as_bytes());
        let windows = LINES.replace('\n', "\r\n");
        assert_eq!(payloads(format!("\u{feff}{windows}").as_bytes()), expected);
        let little: Vec<u8> = format!("\u{feff}{windows}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = format!("\u{feff}{windows}").encode_utf16().flat_map(u16::to_be_bytes).collect();
        assert_eq!((payloads(&little), payloads(&big)), (expected.clone(), expected));
        let cell = "\"{\"\"payload\"\": \"\"a, b\"\"}\",,\r\n";
        assert_eq!(payloads(cell.as_bytes()), ["a, b"]);
        assert_eq!(payloads(b"\"a\",,\r,,\r1;;\r"), ["a", "1"]);
    }

    #[test]
    fn wrong_lines_are_named() {
        for (text, line, word) in [
            ("7\n{\"target\": \"a\"", "line 2: ", "not valid JSON"),
            ("\u{201c}a\u{201d}", "line 1: ", "typographic"),
            ("{\"machine\": \"a\"}", "line 1: ", "no \"machine\""),
            ("{\"key\": \"a\"}", "line 1: ", "neither a target"),
            ("{\"target\": 7}", "line 1: ", "\"target\" is"),
            ("{\"payload\": 1, \"priority\": 10}", "line 1: ", "0 (first) to 9"),
            ("[1]", "line 1: ", "not a task"),
            ("\"a\" \"b\"", "line 1: ", "not valid JSON"),
        ] {
            let error = errors(text);
            assert!(error.starts_with(line) && error.contains(word), "{text}: {error}");
        }
        assert!(errors(&format!("\"{}\"", "x".repeat(101))).contains("101 bytes"));
        assert!(read(b"7\n\xff", 9).unwrap_err()[0].starts_with("line 2: this is not UTF-8"));
        assert!(read(b"7\0\n\0", 9).unwrap_err()[0].contains("zero bytes"));
        assert!(read(b"\xff\xfea", 9).unwrap_err()[0].contains("UTF-16"));
        assert_eq!(errors(&"x\n".repeat(50)).lines().count(), ERRORS_MAX + 1);
    }
}
