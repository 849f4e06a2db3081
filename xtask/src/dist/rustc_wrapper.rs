//! xtask as cargo's `RUSTC_WRAPPER`: adds the flags of profile-guided optimization to the crates at `opt-level=3`.
//!
//! With `RUSTFLAGS`, cargo would compile every crate and all C code twice. With two cargo profiles, the symbol names of
//! the two builds would differ, and the recorded profile would match nothing.
//!
//! Invariant: each library has the same functions and control flow in both builds at the point where LLVM instruments
//! it. Its optimization level and codegen units must therefore not differ.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::process::{Command, ExitCode};

use crate::say;

/// Makes xtask act as the wrapper. Its value is [`GENERATE`] or [`USE`] followed by a path, or is empty.
pub(super) const VARIABLE: &str = "XTASK_PGO_FLAG";
pub(super) const GENERATE: &str = "-Cprofile-generate=";
pub(super) const USE: &str = "-Cprofile-use=";

/// Runs the compiler's `command_line` if this process was started as the wrapper.
#[must_use]
pub fn maybe_run(command_line: &[&str]) -> Option<ExitCode> {
    let pgo_flag = std::env::var(VARIABLE).ok()?;
    let (rustc, arguments) = command_line.split_first()?;
    Some(compile(rustc, arguments, &pgo_flag).unwrap_or_else(|cause| {
        say(&format!("{rustc}: {cause}"));
        ExitCode::FAILURE
    }))
}

fn compile(rustc: &str, arguments: &[&str], pgo_flag: &str) -> io::Result<ExitCode> {
    let dependency_file = dependency_file(arguments).filter(|_| arguments.contains(&"opt-level=3"));
    let added = if dependency_file.is_some() { added_flags(arguments, pgo_flag) } else { Vec::new() };
    let status = Command::new(rustc).args(arguments).args(added).status()?;
    if !status.success() {
        return Err(io::Error::other(status.to_string()));
    }
    if let Some(path) = dependency_file {
        // This is how rustc reports a use of `env!`: cargo compiles the crate again when the variable changes.
        writeln!(OpenOptions::new().append(true).open(path)?, "# env-dep:{VARIABLE}={pgo_flag}")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// The flags that follow cargo's, and so override them.
fn added_flags<'a>(arguments: &[&str], pgo_flag: &'a str) -> Vec<&'a str> {
    if pgo_flag.is_empty() {
        return Vec::new();
    }
    let is_binary = value_of(arguments, "--crate-type") == Some("bin");
    match (pgo_flag.starts_with(GENERATE), is_binary) {
        (true, false) => vec![pgo_flag, "-Cdebuginfo=0"],
        (false, false) => vec![pgo_flag],
        // All machine code is generated in this step, after the libraries have been instrumented. Level 0 makes that
        // fast. It costs the profile of the binary's own crate, which only parses the command line.
        (true, true) => vec![pgo_flag, "-Cdebuginfo=0", "-Copt-level=0", "-Cdebug-assertions=off"],
        (false, true) => vec![pgo_flag, "-Cllvm-args=-no-pgo-warn-mismatch"],
    }
}

/// The file in which rustc lists the inputs of a crate. Version queries and the probes of build scripts have none.
fn dependency_file(arguments: &[&str]) -> Option<String> {
    let suffix = arguments.iter().find_map(|argument| argument.strip_prefix("extra-filename="))?;
    Some(format!("{}/{}{suffix}.d", value_of(arguments, "--out-dir")?, value_of(arguments, "--crate-name")?))
}

fn value_of<'a>(arguments: &[&'a str], flag: &str) -> Option<&'a str> {
    arguments.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_instrumented_binary_changes_its_optimization_level() {
        let changes = |kind, flag| added_flags(&["--crate-type", kind], flag).contains(&"-Copt-level=0");
        assert!(changes("bin", GENERATE));
        for (kind, flag) in [("lib", GENERATE), ("lib", USE), ("bin", USE), ("bin", "")] {
            assert!(!changes(kind, flag), "{kind} with {flag}");
        }
    }

    #[test]
    fn only_crates_that_cargo_compiles_have_a_dependency_file() {
        let arguments = ["--crate-name", "node", "--out-dir", "deps", "-C", "extra-filename=-1f"];
        assert_eq!(dependency_file(&arguments).as_deref(), Some("deps/node-1f.d"));
        assert_eq!(dependency_file(&arguments[..4]), None);
        assert_eq!(dependency_file(&["-vV"]), None);
    }
}
