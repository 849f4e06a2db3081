//! `cargo xtask dist --install`: puts the packaged binary where `cargo install` puts its own.
//!
//! Invariant: the old binary is replaced by a rename, so its processes keep running and a failure leaves it intact.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::elf;
use crate::cluster::clear;
use crate::{output_of, say};

/// Creates the directory for installed programs, and returns its path.
pub(super) fn prepare_directory() -> Result<PathBuf, String> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let root = variable("CARGO_INSTALL_ROOT").or_else(|| variable("CARGO_HOME"));
    let root = root.or_else(|| Some(std::env::home_dir()?.join(".cargo")));
    let directory = root.ok_or("there is no home directory: set CARGO_INSTALL_ROOT")?.join("bin");
    fs::create_dir_all(&directory).map_err(|cause| format!("creating {}: {cause}", directory.display()))?;
    Ok(directory)
}

/// Checks that `binary` runs on this machine, and installs it in `directory` without its symbols.
pub(super) fn run(binary: &Path, directory: &Path, scratch: &Path) -> Result<(), String> {
    let binary = fs::canonicalize(binary).map_err(|cause| format!("{}: {cause}", binary.display()))?;
    let version = output_of(Command::new(&binary).arg("--version"))?;
    let version = version.lines().next().filter(|line| line.starts_with("sinew "));
    let version = version.ok_or_else(|| format!("{} is not a binary of Sinew", binary.display()))?;
    clear(scratch)?;
    let (stripped, _) = elf::split(&binary, scratch)?;
    fs::remove_dir_all(scratch).map_err(|cause| format!("removing {}: {cause}", scratch.display()))?;
    let path = directory.join("sinew");
    replace(&path, &stripped).map_err(|cause| format!("installing {}: {cause}", path.display()))?;
    say(&format!("installed {version} as {}; restart running members to use it", path.display()));
    Ok(())
}

fn replace(path: &Path, program: &[u8]) -> io::Result<()> {
    let staged = path.with_file_name(".sinew.new");
    let mut file = File::create(&staged)?;
    file.write_all(program)?;
    file.set_permissions(Permissions::from_mode(0o755))?;
    file.sync_all()?;
    // Linux refuses to run a file that is open for writing.
    drop(file);
    fs::rename(staged, path)
}
