//! Files that nobody but their owner may read, since they hold what clients have stored.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rustix::fs::Mode;
use rustix::process::umask;

/// Has everything private that this process makes from here on. For verbs that run members: most of their files are
/// made by a library that takes the umask as it is. Not for those that run commands of the user, which inherit it.
pub fn by_default() {
    umask(Mode::RWXG | Mode::RWXO);
}

/// How to open a file that is private if it is made.
pub fn options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(0o600);
    options
}

/// A file for writing; one that exists is emptied, and stays as open to others as its owner has made it.
pub fn create(path: &Path) -> io::Result<File> {
    options().create(true).truncate(true).open(path)
}
