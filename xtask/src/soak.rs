//! `cargo xtask soak`: the checks that take too long for CI. See docs/testing.md.
//!
//! A failing seed is printed and minimized, and fails the task.

use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::cluster::clear;
use crate::conformance::{self, run_command};
use crate::{cargo, containers, output_of, release, say, target};

/// The number of fixed seeds for clusters, of up to 60 simulated seconds each.
const CLUSTER_SEEDS: &str = "400";
/// The seeds of the kernel alone, for each of four protocols and three kinds of groups.
const KERNEL_SEEDS: &str = "100000..100334";

type Part = fn(&Path) -> Result<(), String>;

/// Each with its name on the command line.
const PARTS: &[(&str, Part)] = &[
    ("clusters", |root| simulate(root, &["--seeds", CLUSTER_SEEDS])),
    ("kernel", walk_kernel),
    ("searches", run_searches),
    ("defects", |root| simulate(root, &["--seeds", "0", "--planted", "all", "--once"])),
    ("scenarios", run_scenarios),
    ("endurance", run_endurance),
    ("releases", |root| release::test_upgrades(root, true)),
    ("conformance", |root| conformance::run(root, &["--all-protocols"])),
    ("install", install_from_git),
    ("new-machine", run_ci_without_cache),
    ("containers", containers::run_or_skip),
];

/// Runs all parts or one, or simulates clusters with new seeds for a number of minutes.
///
/// # Errors
/// The arguments are invalid, a build fails, or a check fails.
pub fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    match arguments {
        [] => PARTS.iter().try_for_each(|(_, part)| part(root)),
        ["--only", name] => PARTS.iter().find(|part| part.0 == *name).ok_or_else(usage)?.1(root),
        ["--minutes", minutes] => {
            minutes.parse::<u64>().map_err(|cause| format!("--minutes {minutes}: {cause}"))?;
            let first = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
            say(&format!("==> seeds from {first}"));
            simulate(root, &["--first", &first.to_string(), "--minutes", minutes, "--planted", "all"])
        }
        _ => Err(usage()),
    }
}

fn usage() -> String {
    let names: Vec<&str> = PARTS.iter().map(|(name, _)| *name).collect();
    format!("usage: cargo xtask soak [--only {} | --minutes N]", names.join("|"))
}

fn simulate(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let run = ["run", "--profile", "planted", "--package", "sim", "--features", "examples", "--example", "soak", "--"];
    cargo(root, &[&run, arguments].concat(), &[])
}

fn walk_kernel(root: &Path) -> Result<(), String> {
    let walk = ["test", "--profile", "planted", "--package", "kernel", "--test", "it", "keeps_every_invariant"];
    // Each walk prints how much time it simulated.
    cargo(root, &[&walk[..], &["--", "--nocapture"]].concat(), &[("WALK_SEEDS", KERNEL_SEEDS)])
}

/// The tests in the crates' modules named `soak`. Selecting no package reuses the build of `cargo test`.
fn run_searches(root: &Path) -> Result<(), String> {
    let mut arguments = ["test", "--tests", "--no-fail-fast", "--", "--ignored", "soak::"].map(String::from).to_vec();
    // Cargo cannot exclude one test binary, so the black-box tests are skipped by name.
    let list = ["test", "--quiet", "--test", "black_box", "--", "--ignored", "--list", "soak::"];
    let scenarios = output_of(Command::new("cargo").args(list).current_dir(root))?;
    for scenario in scenarios.lines().filter_map(|line| line.strip_suffix(": test")) {
        arguments.push(format!("--skip={scenario}"));
    }
    cargo(root, &arguments.iter().map(String::as_str).collect::<Vec<_>>(), &[])
}

/// The black-box tests in the modules named `soak`, except those of the parts `releases` and `endurance`. Those at full
/// size need the whole machine.
fn run_scenarios(root: &Path) -> Result<(), String> {
    let selection = ["--ignored", "soak::", "--skip=upgrade::", "--skip=endurance::", "--test-threads=1"];
    cargo(root, &[&["test", "--test", "black_box", "--"], &selection[..]].concat(), &[])
}

/// An hour of steady load, after a short run with a planted leak. Both print their samples as they go.
fn run_endurance(root: &Path) -> Result<(), String> {
    let selection = ["--ignored", "endurance::soak::", "--nocapture", "--test-threads=1"];
    cargo(root, &[&["test", "--test", "black_box", "--"], &selection[..]].concat(), &[])
}

/// CI usually finds its builds and tools in a cache, which could hide a missing step.
fn run_ci_without_cache(root: &Path) -> Result<(), String> {
    let cache = root.join(target(root)).join("empty-cache");
    clear(&cache)?;
    let mut ci = Command::new(root.join(".ci/run"));
    run_command(ci.env("CI", "true").env("XDG_CACHE_HOME", &cache).env_remove("BUILD_CHECKOUT"))?;
    clear(&cache)
}

/// Installs the current commit as docs/install.md describes, and runs the README's commands with it.
fn install_from_git(root: &Path) -> Result<(), String> {
    let (target, address) = (root.join(target(root)), format!("file://{}", root.display()));
    let prefix = target.join("installed-from-git");
    // It builds in a temporary directory. In ours, cargo would install what it has built from the work tree.
    let paths = ["--root", &prefix.to_string_lossy()];
    cargo(root, &[&["install", "--debug", "--git", &address, "sinew"], &paths[..]].concat(), &[])?;
    let binary = prefix.join("bin/sinew");
    cargo(root, &["test", "--test", "black_box", "readme"], &[("SINEW_TEST_BINARY", &binary.to_string_lossy())])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_weekly_workflow_runs_every_part() {
        let workflow = std::fs::read_to_string(crate::root().join(".github/workflows/weekly.yml")).expect("the file");
        let mut listed = Vec::new();
        for line in workflow.lines().map(str::trim) {
            if let Some(matrix) = line.strip_prefix("part: [") {
                listed.extend(matrix.trim_end_matches(']').split(", "));
            } else if let Some(part) = line.strip_prefix("command: cargo xtask soak --only ")
                && !part.contains("matrix.part")
            {
                listed.push(part);
            }
        }
        assert_eq!(listed, PARTS.iter().map(|(name, _)| *name).collect::<Vec<_>>());
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for wrong in [&["--minutes"][..], &["--minutes", "a few"], &["--only", "everything"], &["--ci"]] {
            assert!(run(Path::new("."), wrong).is_err_and(|error| error.contains("--minutes")), "{wrong:?}");
        }
    }
}
