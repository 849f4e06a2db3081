//! Developer tasks. The black-box suite also calls the cheap ones, so that plain `cargo test` covers them.
//!
//! All tasks need only Rust, except `conformance`, which installs third-party clients in `target/`.

#[cfg(feature = "codegen")]
pub mod codegen;
pub mod conformance;
#[cfg(feature = "dist")]
pub mod dist;
pub mod reflow;
pub mod release;
pub mod soak;
pub mod tidy;
#[cfg(feature = "codegen")]
pub mod verify;

use std::path::{Path, PathBuf};
use std::process::Command;

/// The root of the workspace this was built from.
#[must_use]
pub fn root() -> PathBuf {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    here.parent().expect("xtask is in the workspace root").to_path_buf()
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

/// Prints a line to standard error.
#[expect(clippy::print_stderr, reason = "a command-line tool reports on standard error")]
pub fn say(line: &str) {
    eprintln!("{line}");
}
