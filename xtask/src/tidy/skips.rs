//! Rule: `skip` is not used for something that the machine lacks. See docs/testing.md.
//!
//! CI accepts `skip`, so such a test could pass for ever without running. The rule judges the reason, which must
//! therefore be a literal.

use super::Violation;
use super::source::{SourceFile, whole_words};

/// Words that describe the machine, and not the flags or the build under test.
const LACKS: [&str; 16] = [
    "available",
    "device",
    "installed",
    "kernel",
    "lacks",
    "machine",
    "missing",
    "permission",
    "permitted",
    "privilege",
    "privileges",
    "root",
    "tool",
    "tools",
    "unavailable",
    "unsupported",
];

/// The reasons with such a word that CI may accept.
const ACCEPTED: [&str; 2] = [
    // The load changes from run to run.
    "the machine was too busy to renew the lease in time",
    // The temporary directory of a container is often an overlay or a tmpfs.
    "the temporary directory has no device whose reads are counted",
];

/// Every call of `skip` that may hide a missing requirement.
#[must_use]
pub fn check(file: &SourceFile) -> Vec<Violation> {
    // It defines `skip`, and calls it outside CI.
    if file.path.ends_with("test_machine/src/lib.rs") {
        return Vec::new();
    }
    let mut violations = Vec::new();
    for at in whole_words(&file.code, "skip") {
        let before = file.code[..at].trim_end();
        let Some(argument) = file.text[at..].strip_prefix("skip(") else { continue };
        let is_other_function = before.ends_with('.') || before.ends_with("fn");
        if is_other_function || !file.is_test_line(file.line_at(at)) && file.crate_name() != "test_machine" {
            continue;
        }
        let message = match argument.trim_start().strip_prefix('"').and_then(|text| text.split('"').next()) {
            None => "the reason of `skip` must be a literal; for something that a probe misses, use `skip_for_lack_of`",
            Some(reason) if describes_machine(reason) => "CI would accept this lack: use `skip_for_lack_of`",
            Some(_) => continue,
        };
        violations.push(Violation::new(&file.path, file.line_at(at), message));
    }
    violations
}

fn describes_machine(reason: &str) -> bool {
    !ACCEPTED.contains(&reason) && LACKS.iter().any(|word| whole_words(reason, word).next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(text: &str) -> usize {
        check(&SourceFile::new("tests/kv/a.rs", text)).len()
    }

    #[test]
    fn a_skip_for_a_missing_tool_or_privilege_is_found() {
        for text in [
            r#"skip(&format!("a tool is missing: `{probe}` fails"));"#,
            r#"return skip("mounting a tmpfs is not permitted here, so no disk can be filled");"#,
            "test_machine::skip(\n    \"this machine has no IPv6\",\n);",
        ] {
            assert_eq!(count(text), 1, "{text} was let through");
        }
    }

    #[test]
    fn other_skips_are_accepted() {
        for text in [
            r#"return skip("it chooses its own partitions");"#,
            r#"return skip("the machine was too busy to renew the lease in time");"#,
            r#"return skip_for_lack_of("permission to mount a tmpfs");"#,
            "use test_machine::skip; fn skip(count: usize) { keys.iter().skip(count); } // skip(reason)",
        ] {
            assert_eq!(count(text), 0, "{text} was rejected");
        }
    }
}
