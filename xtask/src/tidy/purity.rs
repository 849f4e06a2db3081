//! Rule: the crates in `crates/core` use no clock, file, socket, thread, environment or randomness, except in tests.
//!
//! This checks the paths that a file names. The type bans in that folder's `clippy.toml` catch uses through
//! aliases.

use super::Violation;
use super::paths::paths;
use super::source::SourceFile;

/// The folder of the pure crates.
const CORE: &str = "crates/core";

/// What they must not name, and what to do instead.
const BANNED: &[(&str, &str)] = &[
    ("std::time::Instant", "time is an input (base::Instant)"),
    ("std::time::SystemTime", "the core must not depend on wall-clock time"),
    ("std::fs", "files belong to the storage crate"),
    ("std::net", "sockets belong to the server crate"),
    ("std::os", "the operating system belongs to storage and server"),
    ("std::thread", "the host owns the threads"),
    ("std::env", "configuration is parsed by the binary and passed in"),
    ("std::process", "return a Fault; the host decides how to stop"),
    ("rand", "randomness is an input (base::Prng from the host's seed)"),
    ("getrandom", "randomness is an input (base::Prng from the host's seed)"),
    ("std::collections::HashMap", "its order is random: use BTreeMap"),
    ("std::collections::HashSet", "its order is random: use BTreeSet"),
    ("std::collections::hash_map", "its order is random: use BTreeMap"),
    ("std::hash::RandomState", "its order is random: use BTreeMap"),
];

/// Where banned names start.
const ROOTS: &[&str] = &["std", "rand", "getrandom"];

/// Every banned name that non-test code of a pure crate mentions.
#[must_use]
pub fn check(file: &SourceFile) -> Vec<Violation> {
    if !file.path.starts_with(CORE) {
        return Vec::new();
    }
    let mut violations = Vec::new();
    for (line, path) in paths(file, ROOTS) {
        if file.is_test_line(line) {
            continue;
        }
        for (banned, instead) in BANNED {
            let inside = path.strip_prefix(banned).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"));
            if inside {
                let message = format!("{path} in the pure core: {instead}");
                violations.push(Violation::new(&file.path, line, message));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &str, text: &str) -> Vec<usize> {
        check(&SourceFile::new(path, text)).into_iter().map(|violation| violation.line).collect()
    }

    #[test]
    fn clocks_files_sockets_threads_and_randomness_are_found() {
        for line in [
            "use std::time::Instant;",
            "use std::time::{Duration, SystemTime};",
            "use std::{fmt, fs};",
            "use std::{collections::{BTreeMap, HashMap}, fmt};",
            "fn a() { std::thread::sleep(d); }",
            "let a = std::net::TcpStream::connect(b);",
            "let a = std::env::var(b);",
            "use rand::Rng;",
            "use std::fs as files;",
            "use std::fs::{self, File};",
        ] {
            assert!(!lines("crates/core/node/src/a.rs", line).is_empty(), "{line} was let through");
        }
    }

    #[test]
    fn apis_allowed_in_the_core_are_accepted() {
        let fine = "use std::time::Duration;\nuse std::{fmt, collections::BTreeMap};\n// std::fs in words\n\
            let rand = 1; self::rand::x();\n";
        assert!(lines("crates/core/kernel/src/a.rs", fine).is_empty());
    }

    #[test]
    fn tests_and_crates_above_the_purity_line_are_exempt() {
        let text = "use std::fs;\n";
        assert!(lines("crates/server/storage/src/a.rs", text).is_empty());
        assert!(lines("crates/core/kernel/tests/a.rs", text).is_empty());
        assert!(lines("crates/core/kernel/src/a.rs", "#[cfg(test)]\nmod tests {\n use std::fs;\n}\n").is_empty());
        assert_eq!(lines("crates/core/kernel/src/a.rs", text), [1]);
    }
}
