//! `cargo xtask release` builds the binary of an earlier release, and `cargo xtask upgrade` runs the tests that use it.
//!
//! The build shares the intermediate files and the profiles of this workspace, so that libraries are compiled only
//! once. The workspace crates get a different version, because cargo would otherwise confuse them with the current
//! ones. They are not optimized: an upgrade test sends too few requests to benefit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{cargo, output_of, say, target};

/// The releases with their commits, oldest first, as in docs/upgrading.md.
pub const RELEASES: [(&str, &str); 4] =
    [("0.1", "4e58c20"), ("0.2", "b16d0fc"), ("0.3", "96758bf8"), ("0.4", "7500e64d")];

/// The number of the latest release.
pub const PREVIOUS: &str = RELEASES[RELEASES.len() - 1].0;

/// What begins the profiles, which are the last sections of the workspace's manifest.
const PROFILES: &str = "\n[profile.";

/// Where [`build`] puts the binary of a release.
#[must_use]
pub fn program(root: &Path, release: &str) -> PathBuf {
    target(root).join("releases").join(release).join("sinew")
}

/// Builds the binary of a release, or of any commit, unless it already exists. Returns its path.
///
/// # Errors
/// The commit is not in the history that was cloned, or does not build.
pub fn build(root: &Path, release: &str) -> Result<PathBuf, String> {
    let program = program(root, release);
    if program.exists() {
        return Ok(program);
    }
    say(&format!("==> building {release}"));
    let commit = RELEASES.iter().find(|(number, _)| *number == release).map_or(release, |(_, commit)| commit);
    let source = program.with_file_name("source");
    fs::create_dir_all(&source).map_err(|error| format!("{}: {error}", source.display()))?;
    unpack(root, commit, &source)?;
    let manifest = source.join("Cargo.toml");
    let adapted = adapt(&read(&manifest)?, &read(&root.join("Cargo.toml"))?, commit)?;
    fs::write(&manifest, adapted).map_err(|error| format!("{}: {error}", manifest.display()))?;

    // With a target directory of its own, the build does not replace the binary that other tests are running.
    let mut arguments = ["build", "--package", "sinew", "--target-dir", "target"].map(String::from).to_vec();
    for entry in fs::read_dir(source.join("crates")).map_err(|error| format!("{}: {error}", source.display()))? {
        let name = entry.map_err(|error| format!("{}: {error}", source.display()))?.file_name();
        arguments.push(format!("--config=profile.dev.package.{}.opt-level=0", name.display()));
    }
    let shared = root.join(target(root)).display().to_string();
    let environment = [("CARGO_BUILD_BUILD_DIR", shared.as_str()), ("CARGO_INCREMENTAL", "0")];
    cargo(&source, &arguments.iter().map(String::as_str).collect::<Vec<_>>(), &environment)?;
    let built = source.join("target/debug/sinew");
    fs::rename(&built, &program).map_err(|error| format!("{}: {error}", built.display()))?;
    Ok(program)
}

/// Tests the upgrade from the previous release, and with `all` the older releases too.
///
/// # Errors
/// A build or a test fails.
pub fn test_upgrades(root: &Path, all: bool) -> Result<(), String> {
    let (count, filters): (_, &[_]) = if all { (RELEASES.len(), &["upgrade::"]) } else { (1, &["upgrade::rolling::"]) };
    for (release, _) in RELEASES.iter().rev().take(count) {
        build(root, release)?;
    }
    cargo(root, &[&["test", "--test", "black_box", "--", "--ignored"], filters].concat(), &[])
}

/// The manifest of an earlier commit, with a version of its own and with the current profiles.
fn adapt(earlier: &str, current: &str, commit: &str) -> Result<String, String> {
    let ((settings, _), (_, profiles)) =
        earlier.split_once(PROFILES).zip(current.split_once(PROFILES)).ok_or("a manifest has no profiles")?;
    let line = settings.lines().find(|line| line.starts_with("version = ")).ok_or("the workspace has no version")?;
    let label: String = commit.chars().filter(char::is_ascii_alphanumeric).collect();
    Ok([&settings.replacen(line, &format!("version = \"0.0.0-g{label}\""), 1), PROFILES, profiles].concat())
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn unpack(root: &Path, commit: &str, source: &Path) -> Result<(), String> {
    let mut archive = Command::new("git");
    archive.args(["archive", "--format=tar", commit]).current_dir(root).stdout(Stdio::piped());
    let mut archive = archive.spawn().map_err(|error| format!("git: {error}"))?;
    let files = archive.stdout.take().ok_or("git archive has no output")?;
    let unpacked = output_of(Command::new("tar").arg("-x").current_dir(source).stdin(files)).map(drop);
    let archived = archive.wait().map_err(|error| format!("git: {error}"))?;
    match archived.success() {
        true => unpacked,
        false => Err(format!("git archive {commit}: {archived}; the commit may be missing from a shallow clone")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_each_release_with_its_commit() {
        let manual = read(&crate::root().join("docs/upgrading.md")).expect("the page");
        for (release, commit) in RELEASES {
            assert!(manual.contains(&format!("| {release} | `{commit}` |")), "{release}");
        }
    }
}
