//! `cargo xtask release COMMIT`: builds the binary of an earlier commit, for upgrade tests.
//!
//! The build uses the existing target directory, so that dependencies are compiled only once. The workspace crates get
//! a different version, because cargo would otherwise confuse them with the current ones.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::{say, target};

/// The version of the crates built here. No release has it.
const VERSION: &str = "0.0.0";

/// Crates that take long to optimize. An upgrade test sends too few requests to benefit from it.
const UNOPTIMIZED: [&str; 9] = ["api", "check", "jobs", "kernel", "mvcc", "node", "sim", "tls", "txn"];

/// Builds the binary at `commit` unless it already exists, and returns its path.
///
/// # Errors
/// The commit is not in the history that was cloned, or does not build.
pub fn build(root: &Path, commit: &str) -> Result<PathBuf, String> {
    let folder = target(root).join("releases").join(commit);
    let (program, source) = (folder.join("sinew"), folder.join("source"));
    if program.exists() {
        return Ok(program);
    }
    say(&format!("==> building {commit}"));
    fs::create_dir_all(&source).map_err(|error| format!("{}: {error}", source.display()))?;
    unpack(root, commit, &source)?;
    rename_version(&source.join("Cargo.toml"))?;
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["build", "--package", "sinew", "--target-dir"]).arg(target(root)).current_dir(&source);
    cargo.args(UNOPTIMIZED.map(|name| format!("--config=profile.dev.package.{name}.opt-level=0")));
    run(&mut cargo, "the build")?;
    // The next build of the current sources overwrites this binary.
    fs::copy(target(root).join("debug/sinew"), &program).map_err(|error| format!("{}: {error}", program.display()))?;
    Ok(program)
}

fn unpack(root: &Path, commit: &str, source: &Path) -> Result<(), String> {
    let mut archive = Command::new("git");
    archive.args(["archive", "--format=tar", commit]).current_dir(root).stdout(Stdio::piped());
    let mut archive = archive.spawn().map_err(|error| format!("git: {error}"))?;
    let files = archive.stdout.take().ok_or("git archive has no output")?;
    let unpacked = run(Command::new("tar").arg("-x").current_dir(source).stdin(files), "tar");
    let archived = archive.wait().map_err(|error| format!("git: {error}"))?;
    match archived.success() {
        true => unpacked,
        false => Err(format!("git archive {commit}: {archived}; the commit may be missing from a shallow clone")),
    }
}

fn rename_version(manifest: &Path) -> Result<(), String> {
    let text = fs::read_to_string(manifest).map_err(|error| format!("{}: {error}", manifest.display()))?;
    let line = text.lines().find(|line| line.starts_with("version = ")).ok_or("the workspace has no version")?;
    let text = text.replacen(line, &format!("version = \"{VERSION}\""), 1);
    fs::write(manifest, text).map_err(|error| format!("{}: {error}", manifest.display()))
}

fn run(command: &mut Command, what: &str) -> Result<(), String> {
    let status = command.status().map_err(|error| format!("{what}: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("{what} failed: {status}")) }
}
