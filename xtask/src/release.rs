//! `cargo xtask release` builds the binary of an earlier release, and `cargo xtask upgrade` runs the tests that use it.
//!
//! The build uses the release's own lock file. It shares the intermediate files and the profiles of this workspace, so
//! that a library whose version is unchanged is compiled only once. The workspace crates get a different version,
//! because cargo would otherwise confuse them with the current ones. They are not optimized: an upgrade test sends too
//! few requests to benefit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::cluster::clear;
use crate::tidy::dependencies::metadata;
use crate::{cargo, output_of, say, target};

/// The releases with their commits, oldest first, as in docs/upgrading.md.
pub const RELEASES: [(&str, &str); 6] = [
    ("0.1", "4e58c20"),
    ("0.2", "b16d0fc"),
    ("0.3", "96758bf8"),
    ("0.4", "7500e64d"),
    ("0.5", "205a9589"),
    ("0.6", "dc252d8e"),
];

/// The number of the latest release.
pub const PREVIOUS: &str = RELEASES[RELEASES.len() - 1].0;

/// What begins the profiles, which are the last sections of the workspace's manifest.
const PROFILES: &str = "\n[profile.";

/// Where [`build`] puts the binary of a release, or of a commit with this hash.
#[must_use]
pub fn program(root: &Path, release: &str) -> PathBuf {
    target(root).join("releases").join(commit_of(release).unwrap_or(release)).join("sinew")
}

/// Builds the binary of a release, or of any commit, unless it already exists. Returns its path.
///
/// # Errors
/// The commit is not in the history that was cloned, or does not build.
pub fn build(root: &Path, release: &str) -> Result<PathBuf, String> {
    let commit = match commit_of(release) {
        Some(commit) => commit.to_owned(),
        None => resolve(root, release)?,
    };
    let program = program(root, &commit);
    if program.exists() {
        return Ok(program);
    }
    say(&format!("==> building {release}"));
    let source = program.with_file_name("source");
    clear(&source)?;
    unpack(root, &commit, &source)?;
    let manifest = source.join("Cargo.toml");
    let adapted = adapt(&read(&manifest)?, &read(&root.join("Cargo.toml"))?, &commit)?;
    fs::write(&manifest, adapted).map_err(|error| format!("{}: {error}", manifest.display()))?;

    // With a target directory of its own, the build does not replace the binary that other tests are running.
    let mut arguments = ["build", "--package", "sinew", "--target-dir", "target"].map(String::from).to_vec();
    for package in packages(&source)? {
        arguments.push(format!("--config=profile.dev.package.{package}.opt-level=0"));
    }
    let shared = root.join(target(root)).display().to_string();
    let environment = [("CARGO_BUILD_BUILD_DIR", shared.as_str()), ("CARGO_INCREMENTAL", "0")];
    cargo(&source, &arguments.iter().map(String::as_str).collect::<Vec<_>>(), &environment)?;
    let built = source.join("target/debug/sinew");
    fs::rename(&built, &program).map_err(|error| format!("{}: {error}", built.display()))?;
    fs::remove_dir_all(&source).map_err(|error| format!("{}: {error}", source.display()))?;
    Ok(program)
}

/// Runs the upgrade tests of the slow tier, or with `all` also those of the soak, which need every release.
///
/// # Errors
/// A build or a test fails.
pub fn test_upgrades(root: &Path, all: bool) -> Result<(), String> {
    let mut arguments = vec!["test", "--test", "black_box", "--", "--ignored", "upgrade::"];
    if all {
        for (release, _) in RELEASES {
            build(root, release)?;
        }
    } else {
        build(root, PREVIOUS)?;
        arguments.extend(["--skip", "soak::"]);
    }
    cargo(root, &arguments, &[])
}

fn commit_of(release: &str) -> Option<&'static str> {
    RELEASES.iter().find(|(number, _)| *number == release).map(|(_, commit)| *commit)
}

/// The hash of a revision. A name such as `main` may refer to another commit than when it was last built.
fn resolve(root: &Path, revision: &str) -> Result<String, String> {
    let mut git = Command::new("git");
    git.args(["rev-parse", "--verify", "--end-of-options", &format!("{revision}^{{commit}}")]).current_dir(root);
    Ok(output_of(&mut git)?.trim().to_owned())
}

/// The manifest of an earlier commit, with a version of its own and with the current profiles.
fn adapt(earlier: &str, current: &str, commit: &str) -> Result<String, String> {
    let (settings, _) = earlier.split_once(PROFILES).ok_or("the earlier manifest has no profiles")?;
    let (_, profiles) = current.split_once(PROFILES).ok_or("the current manifest has no profiles")?;
    let version = settings.lines().find(|line| line.starts_with("version = ")).ok_or("the workspace has no version")?;
    let own_version = format!("{}-g{commit}\"", version.trim_end_matches('"'));
    let mut adapted = String::new();
    for line in settings.lines() {
        // A dependency on a published crate of the workspace requires the workspace's version.
        if line == version || line.contains("path = ") {
            adapted.push_str(&line.replace(version, &own_version));
        } else {
            adapted.push_str(line);
        }
        adapted.push('\n');
    }
    Ok([&adapted, PROFILES, profiles].concat())
}

/// The names of the packages of a workspace. Some differ from the names of their directories.
fn packages(workspace: &Path) -> Result<Vec<String>, String> {
    let metadata = metadata(workspace)?;
    let packages = metadata["packages"].as_array().ok_or("cargo metadata lists no packages")?;
    Ok(packages.iter().filter_map(|package| package["name"].as_str()).map(str::to_owned).collect())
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

    /// The current commit may become the next release, and its manifest cannot be corrected afterwards.
    #[test]
    fn the_current_workspace_resolves_with_its_adapted_manifest() {
        let root = crate::root();
        let copy = std::env::temp_dir().join(format!("sinew-release-{}", std::process::id()));
        clear(&copy).expect("a directory");
        for directory in ["crates", "examples", "python", "tests", "xtask"] {
            std::os::unix::fs::symlink(root.join(directory), copy.join(directory)).expect("a link");
        }
        fs::copy(root.join("Cargo.lock"), copy.join("Cargo.lock")).expect("the lock file");
        let manifest = read(&root.join("Cargo.toml")).expect("the manifest");
        fs::write(copy.join("Cargo.toml"), adapt(&manifest, &manifest, "abc").expect("a manifest")).expect("a file");

        let resolved = cargo(&copy, &["update", "--quiet", "--workspace", "--offline"], &[]);
        let locked = read(&copy.join("Cargo.lock")).expect("the lock file");
        let packages = packages(&copy);
        fs::remove_dir_all(&copy).expect("the copy");
        assert_eq!(resolved, Ok(()));
        let packages = packages.expect("the packages");
        assert!(packages.iter().any(|package| package == "sinew-api"), "{packages:?}");
        let version = env!("CARGO_PKG_VERSION");
        for package in packages {
            assert!(locked.contains(&format!("name = \"{package}\"\nversion = \"{version}-gabc\"")), "{package}");
        }
    }

    #[test]
    fn the_manual_lists_each_release_with_its_commit() {
        let manual = read(&crate::root().join("docs/upgrading.md")).expect("the page");
        for (release, commit) in RELEASES {
            assert!(manual.contains(&format!("| {release} | `{commit}` |")), "{release}");
        }
    }
}
