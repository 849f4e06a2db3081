//! Developer tasks. The black-box suite also calls the cheap ones, so that plain `cargo test` covers them.
//!
//! Most tasks need only Rust. `lint` and `conformance` install third-party software in `target/`, `dist` needs
//! `llvm-profdata`, `bench` needs etcd and `protoc`, `book` needs mdBook, and `containers` needs root.

#[cfg(feature = "bench")]
pub mod bench;
#[cfg(feature = "dist")]
pub mod book;
#[cfg(feature = "bench")]
pub mod charts;
pub mod cluster;
#[cfg(feature = "codegen")]
pub mod codegen;
pub mod conformance;
pub mod containers;
#[cfg(any(feature = "bench", feature = "dist"))]
mod deployment;
#[cfg(feature = "dist")]
pub mod dist;
pub mod http;
pub mod lint;
pub mod reflow;
pub mod relay;
pub mod release;
pub mod soak;
pub mod tidy;
#[cfg(feature = "codegen")]
pub mod verify;

use std::path::{Path, PathBuf};
use std::process::Command;

/// The root of the workspace that contains the current directory, or else of the one that this was built from.
#[must_use]
pub fn root() -> PathBuf {
    let current = std::env::current_dir().unwrap_or_default();
    let enclosing = current.ancestors().find(|folder| folder.join("crates/sinew/Cargo.toml").exists());
    let built_from = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("xtask is in the workspace root");
    enclosing.unwrap_or(built_from).to_path_buf()
}

/// Cargo's target directory for the workspace at `root`.
#[must_use]
pub fn target(root: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from)
}

/// Runs cargo at `root`, with its output on the terminal.
///
/// # Errors
/// The command line that could not be started or failed.
pub fn cargo(root: &Path, arguments: &[&str], environment: &[(&str, &str)]) -> Result<(), String> {
    let line = format!("cargo {}", arguments.join(" "));
    say(&format!("==> {line}"));
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(program);
    command.args(arguments).envs(environment.iter().copied()).current_dir(root);
    let status = command.status().map_err(|cause| format!("{line} could not be started: {cause}"))?;
    if status.success() { Ok(()) } else { Err(format!("{line} failed: {status}")) }
}

/// Runs a command and returns its standard output.
///
/// # Errors
/// The command could not be started or failed. The message includes its standard error.
pub fn output_of(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|cause| format!("{command:?} could not be started: {cause}"))?;
    if !output.status.success() {
        return Err(format!(
            "{command:?} failed ({}): {}",
            output.status,
            String::from_utf8_lossy(&output.stderr).trim()
        ));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

/// Prints a line to standard error.
#[expect(clippy::print_stderr, reason = "a command-line tool reports on standard error")]
pub fn say(line: &str) {
    eprintln!("{line}");
}
