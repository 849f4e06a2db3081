//! Files that only their owner may read, because they contain client data.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::Mode;
use rustix::process::umask;

/// Sets the umask so that all files created later are private. For subcommands that run members, whose files are mostly
/// created by a library that relies on the umask. Not for subcommands that run user commands, which would inherit it.
/// Returns the permission bits that the previous umask allowed.
#[cfg_attr(target_os = "linux", expect(clippy::useless_conversion, reason = "a mode has only 16 bits on macOS"))]
pub fn by_default() -> u32 {
    !u32::from(umask(Mode::RWXG | Mode::RWXO).bits()) & 0o777
}

/// Options for opening a file for writing; a new file is private.
pub fn options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(0o600);
    options
}

/// Creates a private file for writing. An existing file is truncated and keeps its permissions.
pub fn create(path: &Path) -> io::Result<File> {
    options().create(true).truncate(true).open(path)
}
