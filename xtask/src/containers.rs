//! `cargo xtask containers`: runs the scripts of `tests/containers`, which test the image, the Compose file, kubeadm
//! and the chart in real containers. See docs/testing.md.
//!
//! The scripts isolate themselves from the machine. This module only checks that they can, and supplies the binaries.

use std::path::Path;
use std::process::Command;

use crate::{cargo, output_of, release, say, target};

/// The name of each on the command line is also that of its script.
const PARTS: [&str; 5] = ["compose", "external", "stacked", "conversion", CHART];
const CHART: &str = "chart";
/// The step of the chart's script that opens a shell in an empty cluster.
const SHELL: &str = "shell";

/// What the scripts need, each with a shell command that succeeds if the machine has it.
const REQUIREMENTS: [(&str, &str); 6] = [
    ("root", "test \"$(id -u)\" = 0"),
    ("Debian 12 on amd64", "grep -q '^12\\.' /etc/debian_version && test \"$(uname -m)\" = x86_64"),
    ("writable cgroups of version 1", "test -w /sys/fs/cgroup/memory"),
    ("permission to create namespaces", "unshare --net --mount --pid --cgroup --fork --mount-proc true"),
    ("micromamba in PATH", "command -v micromamba"),
    (
        "containerd, or a /usr/sbin/policy-rc.d that keeps apt from starting it",
        "command -v containerd || grep -q 'exit 101' /usr/sbin/policy-rc.d",
    ),
];

/// Runs all parts or one. A part that fails does not prevent the others.
///
/// # Errors
/// The arguments are invalid, the machine lacks a requirement, or a build or a part fails.
pub fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let (only, binary) = parse(arguments)?;
    check_machine()?;
    let target = root.join(target(root));
    let binary = match binary {
        Some(file) => std::fs::canonicalize(file).map_err(|cause| format!("--binary {file}: {cause}"))?,
        None => cargo(root, &["build", "--locked", "--package", "sinew"], &[]).map(|()| target.join("debug/sinew"))?,
    };
    let scratch = target.join("containers");
    let parts: Vec<&str> = only.map_or(PARTS.to_vec(), |part| vec![part]);

    script(root, "fetch", &[&scratch])?;
    if parts.contains(&CHART) {
        let previous = root.join(release::build(root, release::PREVIOUS)?);
        script(root, "images", &[&binary, &scratch, &previous, format!("{}.0", release::PREVIOUS).as_ref()])?;
    } else {
        script(root, "images", &[&binary, &scratch])?;
    }
    if only == Some(SHELL) {
        return script(root, CHART, &[&binary, &scratch, SHELL.as_ref()]);
    }
    let failures: Vec<_> = parts.iter().filter_map(|part| script(root, part, &[&binary, &scratch]).err()).collect();
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

/// Runs all parts, or reports them as skipped on a machine that cannot run them, which is an error with `CI=true`.
pub(crate) fn run_or_skip(root: &Path) -> Result<(), String> {
    let is_ci = std::env::var_os("CI").is_some_and(|value| value == "true");
    if !is_ci && let Err(reason) = check_machine() {
        say(&format!("SKIPPED containers: {reason}"));
        return Ok(());
    }
    run(root, &[])
}

/// Returns the values of `--only` and `--binary`.
fn parse<'a>(arguments: &[&'a str]) -> Result<(Option<&'a str>, Option<&'a str>), String> {
    let usage = || format!("usage: cargo xtask containers [--only {}|{SHELL}] [--binary FILE]", PARTS.join("|"));
    let (mut only, mut binary) = (None, None);
    for flag in arguments.chunks(2) {
        match *flag {
            ["--only", part] if only.is_none() && (part == SHELL || PARTS.contains(&part)) => only = Some(part),
            ["--binary", file] if binary.is_none() => binary = Some(file),
            _ => return Err(usage()),
        }
    }
    Ok((only, binary))
}

fn check_machine() -> Result<(), String> {
    let fails = |probe| output_of(Command::new("/bin/sh").args(["-c", probe])).is_err();
    let missing: Vec<_> = REQUIREMENTS.into_iter().filter_map(|(name, probe)| fails(probe).then_some(name)).collect();
    if missing.is_empty() { Ok(()) } else { Err(format!("the container tests need {}", missing.join("; "))) }
}

fn script(root: &Path, name: &str, arguments: &[&Path]) -> Result<(), String> {
    let path = format!("tests/containers/{name}.sh");
    say(&format!("==> {path}"));
    let status = Command::new(root.join(&path)).args(arguments).current_dir(root).status();
    let status = status.map_err(|cause| format!("{path} could not be started: {cause}"))?;
    if status.success() { Ok(()) } else { Err(format!("{path} failed: {status}")) }
}
