//! `cargo xtask soak`: simulates clusters for a number of minutes, then tests every planted defect.
//!
//! With `--ci` the workload is fixed and takes a few minutes: seeds for clusters and for the kernel alone, and a
//! rotating selection of ten planted defects. A failing seed is printed and minimized, and fails the task.

use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::{cargo, say};

/// Seeds of clusters, 60 simulated seconds each, that CI runs.
const CI_SEEDS: &str = "400";
/// Seeds of the kernel alone that CI runs, for each of four protocols and three kinds of groups.
const CI_KERNEL_SEEDS: &str = "100000..100334";

/// What to run.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Amount {
    Minutes(u64),
    /// The string selects the planted defects; the default is the commit hash.
    Ci(Option<String>),
}

/// Runs the soak test that the arguments select.
///
/// # Errors
/// The arguments are invalid, the build fails, or a check fails.
pub fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let amount = parse(arguments)?;
    let build = ["build", "--profile", "planted", "--package", "sim", "--example", "soak"];
    cargo(root, &build, &[])?;
    match amount {
        Amount::Minutes(minutes) => {
            // Other seeds every time; what is printed can be run again.
            let first = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
            say(&format!("==> seeds from {first}"));
            soak(root, &["--first", &first.to_string(), "--minutes", &minutes.to_string(), "--planted", "all"])
        }
        Amount::Ci(word) => {
            let word = word.map_or_else(|| commit(root), Ok)?;
            soak(root, &["--seeds", CI_SEEDS, "--planted", &word])?;
            let walk = ["test", "--profile", "planted", "--package", "kernel", "--test", "it", "keeps_every_invariant"];
            // Each walk says how much time it simulated.
            cargo(root, &[&walk[..], &["--", "--nocapture"]].concat(), &[("WALK_SEEDS", CI_KERNEL_SEEDS)])
        }
    }
}

fn parse(arguments: &[&str]) -> Result<Amount, String> {
    match arguments {
        ["--minutes", minutes] => {
            minutes.parse().map(Amount::Minutes).map_err(|cause| format!("--minutes {minutes}: {cause}"))
        }
        ["--ci"] => Ok(Amount::Ci(None)),
        ["--ci", "--turn", word] => Ok(Amount::Ci(Some((*word).to_owned()))),
        _ => Err("usage: cargo xtask soak --minutes N | --ci [--turn WORD]".to_owned()),
    }
}

fn soak(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let run = ["run", "--quiet", "--profile", "planted", "--package", "sim"];
    cargo(root, &[&run[..], &["--example", "soak", "--"], arguments].concat(), &[])
}

/// The commit hash, so that each commit tests different planted defects.
fn commit(root: &Path) -> Result<String, String> {
    let output = Command::new("git").args(["rev-parse", "HEAD"]).current_dir(root).output();
    let output = output.map_err(|cause| format!("git could not be started: {cause}; pass --turn WORD"))?;
    let name = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if name.is_empty() { Err("no git commit found: pass --turn WORD".to_owned()) } else { Ok(name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_parsed_or_rejected() {
        assert_eq!(parse(&["--minutes", "5"]), Ok(Amount::Minutes(5)));
        assert_eq!(parse(&["--ci", "--turn", "monday"]), Ok(Amount::Ci(Some("monday".to_owned()))));
        for wrong in [&["--minutes"][..], &["--minutes", "a few"], &["--cii"], &[]] {
            assert!(parse(wrong).is_err(), "{wrong:?}");
        }
    }
}
