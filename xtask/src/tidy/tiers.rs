//! Rule: every test runs in exactly one tier. See docs/testing.md.
//!
//! `cargo test` runs the tests that are not ignored. The other tiers select ignored tests by the name of their module,
//! so an ignored test anywhere else would never run.

use std::ops::Range;

use super::Violation;
use super::source::{SourceFile, whole_words};

/// The modules that a command selects: `.ci/run`, `cargo xtask soak`, and the conformance check `s3`.
const TIERS: [&str; 3] = ["slow", "soak", "minio"];

/// Every ignored test outside the module of a tier, and every test in one that is not ignored.
#[must_use]
pub fn check(file: &SourceFile) -> Vec<Violation> {
    let code = &file.code;
    let mut violations = Vec::new();
    let mut report = |at: usize, message: &str| violations.push(Violation::new(&file.path, file.line_at(at), message));
    let modules = tier_modules(file);
    let is_in_tier = |at: usize| modules.iter().any(|module| module.contains(&at));
    for (at, _) in code.match_indices("#[") {
        let attribute = code[at..].split(']').next().unwrap_or_default();
        if whole_words(attribute, "ignore").next().is_some() && !is_in_tier(at) {
            report(at, "no tier runs this ignored test: move it into a module named `slow` or `soak`");
        }
        let is_test = attribute == "#[test" || attribute.starts_with("#[tokio::test");
        let attributes = &code[at..at + whole_words(&code[at..], "fn").next().unwrap_or(0)];
        if is_test && is_in_tier(at) && !attributes.contains("#[ignore") {
            report(at, "this test would run in `cargo test` instead of its tier: add `#[ignore]` after `#[test]`");
        }
    }
    violations
}

/// The byte ranges of the inline modules that a tier selects in this file.
fn tier_modules(file: &SourceFile) -> Vec<Range<usize>> {
    let mut modules = Vec::new();
    for tier in TIERS {
        // The tiers build only the default members, and conformance only the black-box tests.
        let is_black_box = file.path.starts_with("tests") && !file.path.starts_with("tests/conformance");
        if !is_black_box && (tier == "minio" || !file.path.starts_with("crates")) {
            continue;
        }
        for (start, _) in file.code.match_indices(&format!("mod {tier} {{")) {
            modules.push(start..start + block_length(&file.code[start..]));
        }
    }
    modules
}

/// The position of the brace that closes the first block.
fn block_length(code: &str) -> usize {
    let mut depth = 0;
    for (at, byte) in code.bytes().enumerate() {
        match byte {
            b'{' => depth += 1,
            b'}' if depth == 1 => return at,
            b'}' => depth -= 1,
            _ => {}
        }
    }
    code.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const IGNORED: &str = "#[test]\n#[ignore = \"slow\"]\nfn a() { {} }\n";

    fn lines(path: &str, text: &str) -> Vec<usize> {
        check(&SourceFile::new(path, text)).iter().map(|violation| violation.line).collect()
    }

    #[test]
    fn an_ignored_test_that_no_tier_selects_is_found() {
        assert_eq!(lines("tests/kv/a.rs", &format!("mod slow {{\n{IGNORED}}}\n{IGNORED}")), [7]);
        assert_eq!(lines("tests/kv/a.rs", &format!("mod later {{\n{IGNORED}}}\n")), [3]);
        assert_eq!(lines("tests/kv/a.rs", "#[test]\n#[cfg_attr(unix, ignore)]\nfn a() {}\n"), [2]);
        assert_eq!(lines("crates/a/src/a.rs", &format!("mod minio {{\n{IGNORED}}}\n")), [3]);
        assert_eq!(lines("xtask/src/a.rs", &format!("mod soak {{\n{IGNORED}}}\n")), [3]);
        assert!(lines("crates/a/src/a.rs", &format!("mod soak {{\n{IGNORED}{IGNORED}}}\n")).is_empty());
    }

    #[test]
    fn a_test_of_a_tier_that_is_not_ignored_is_found() {
        assert_eq!(lines("tests/kv/a.rs", &format!("mod soak {{\n#[test]\nfn b() {{}}\n{IGNORED}}}\n")), [2]);
    }
}
