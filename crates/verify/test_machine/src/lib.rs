//! What tests need from their machine, and the only way to skip a test.
//!
//! Invariant: a skipped test is always reported, and in CI a missing tool or privilege fails the test. Only a probe may
//! decide that something is missing: any other error during the setup is a failure.

mod bad_disk;
pub mod failing_calls;
mod small_disk;

use std::io::Write as _;
use std::process::Command;

pub use bad_disk::BadDisk;
pub use small_disk::SmallDisk;

/// Reports that the calling test does not apply to this run, which CI accepts too.
///
/// # Panics
/// The caller is not the thread of a test.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().expect("a test's thread has its name"));
    // The harness captures `eprintln!`, and discards the output of a test that passes.
    std::io::stderr().write_all(line.as_bytes()).expect("standard error");
}

/// Reports that this machine lacks a tool or a privilege that the calling test needs.
///
/// # Panics
/// With `CI=true`, because the test would otherwise pass without ever running.
pub fn skip_for_lack_of(requirement: &str) {
    let is_ci = std::env::var_os("CI").is_some_and(|value| value == "true");
    assert!(!is_ci, "this test needs {requirement}, and may not be skipped with CI=true");
    skip(&format!("it needs {requirement}"));
}

/// Whether a command exists and succeeds.
#[must_use]
pub fn probe(command: &[&str]) -> bool {
    let Some((program, arguments)) = command.split_first() else { return false };
    Command::new(program).args(arguments).output().is_ok_and(|output| output.status.success())
}

/// Runs a command whose requirements have been probed.
///
/// # Panics
/// It fails.
#[track_caller]
pub fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHILD: &str = "TEST_MACHINE_CHILD";

    #[test]
    fn a_skip_is_printed_and_a_missing_requirement_fails_only_in_ci() {
        if std::env::var_os(CHILD).is_some() {
            return skip_for_lack_of("a tape drive");
        }
        let name = std::thread::current().name().expect("a name").to_owned();
        let run_again = |ci: &str| {
            let mut child = Command::new(std::env::current_exe().expect("this program"));
            child.args(["--exact", &name]).env(CHILD, "yes").env("CI", ci).output().expect("it starts")
        };
        let skipped = run_again("false");
        assert!(skipped.status.success());
        assert_eq!(String::from_utf8_lossy(&skipped.stderr), format!("SKIPPED {name}: it needs a tape drive\n"));
        let failed = run_again("true");
        assert!(!failed.status.success());
        assert!(String::from_utf8_lossy(&failed.stdout).contains("needs a tape drive, and may not be skipped"));
    }
}
