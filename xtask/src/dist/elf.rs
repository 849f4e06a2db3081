//! Reads the architecture and the required glibc version from an ELF binary, and splits off its debug symbols.

use std::path::{Path, PathBuf};
use std::process::Command;

/// The file that debuggers and the program's own backtraces look for beside the program.
pub(super) const SYMBOLS: &str = "sinew.debug";

/// The supported architectures.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Architecture {
    Amd64,
    Arm64,
}

impl Architecture {
    /// Read from the program: a package cannot be labelled wrongly.
    pub(super) fn of(program: &[u8]) -> Result<Self, String> {
        // The class says 64 bits, the data little-endian; two bytes at 18 name the machine.
        if program.get(..6) != Some(b"\x7fELF\x02\x01") {
            return Err("not a 64-bit little-endian ELF binary".to_owned());
        }
        match program.get(18..20) {
            Some([0x3e, 0]) => Ok(Self::Amd64),
            Some([0xb7, 0]) => Ok(Self::Arm64),
            machine => Err(format!("packages are made for amd64 and arm64, not for ELF machine {machine:?}")),
        }
    }

    /// The name that Debian has for it.
    pub(super) fn debian(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Whether such a program runs on this machine.
    pub(super) fn is_native(self) -> bool {
        let name = match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        };
        std::env::consts::ARCH == name
    }
}

/// The oldest C library that has all the program asks for: the linker leaves a name like `GLIBC_2.34` for each version.
pub(super) fn c_library(program: &[u8]) -> Result<String, String> {
    const MARK: &[u8] = b"GLIBC_2.";
    let versions =
        program.windows(MARK.len()).enumerate().filter(|(_, window)| *window == MARK).filter_map(|(at, _)| {
            let digits: Vec<u8> = program[at + MARK.len()..].iter().copied().take_while(u8::is_ascii_digit).collect();
            std::str::from_utf8(&digits).ok()?.parse::<u32>().ok()
        });
    let newest = versions.max().ok_or("the binary references no glibc version")?;
    Ok(format!("2.{newest}"))
}

/// Returns the stripped binary and its debug symbols.
pub(super) fn split(program: &Path, scratch: &Path) -> Result<(Vec<u8>, Vec<u8>), String> {
    let (stripped, symbols) = (scratch.join("sinew"), scratch.join(SYMBOLS));
    objcopy(&["--only-keep-debug".as_ref(), program, &symbols])?;
    let link = format!("--add-gnu-debuglink={}", symbols.display());
    objcopy(&["--strip-all".as_ref(), link.as_ref(), program, &stripped])?;
    Ok((super::read(&stripped)?, super::read(&symbols)?))
}

/// Runs Rust's `rust-objcopy`, which supports every architecture, or else the system's `objcopy`.
fn objcopy(arguments: &[&Path]) -> Result<(), String> {
    let libraries = rustc(&["--print", "target-libdir"])?;
    let own = libraries.with_file_name("bin").join("rust-objcopy");
    let tool = if own.exists() { own } else { PathBuf::from("objcopy") };
    let mut command = Command::new(&tool);
    command.args(arguments).env("LD_LIBRARY_PATH", rustc(&["--print", "sysroot"])?.join("lib"));
    let output = command.output().map_err(|cause| format!("{} could not be started: {cause}", tool.display()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(format!("{command:?} failed: {}", String::from_utf8_lossy(&output.stderr)))
}

fn rustc(arguments: &[&str]) -> Result<PathBuf, String> {
    let output = Command::new("rustc").args(arguments).output();
    let output = output.map_err(|cause| format!("rustc could not be started: {cause}"))?;
    Ok(PathBuf::from(String::from_utf8_lossy(&output.stdout).trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first bytes of a program for `machine`.
    fn program(machine: u8) -> Vec<u8> {
        let mut bytes = b"\x7fELF\x02\x01\x01".to_vec();
        bytes.resize(18, 0);
        bytes.extend([machine, 0]);
        bytes
    }

    #[test]
    fn the_architecture_is_the_programs_own() {
        assert_eq!(Architecture::of(&program(0x3e)), Ok(Architecture::Amd64));
        assert_eq!(Architecture::of(&program(0xb7)), Ok(Architecture::Arm64));
        assert!(Architecture::of(&program(0xf3)).is_err(), "RISC-V");
        assert!(Architecture::of(b"#!/bin/sh\n").is_err());
    }

    #[test]
    fn the_newest_version_of_the_c_library_counts() {
        assert_eq!(c_library(b"x\0GLIBC_2.9\0GLIBC_2.34\0GLIBC_2.17\0"), Ok("2.34".to_owned()));
        assert!(c_library(b"static").is_err());
    }
}
