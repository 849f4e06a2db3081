//! The audit log file, which is rotated and reopened like the server log.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Rotation;
use super::file::LogFile;

/// Shared by the writer and the SIGHUP handler.
#[derive(Clone)]
pub(crate) struct AuditFile(Arc<Mutex<LogFile>>);

impl AuditFile {
    pub(crate) fn open(path: PathBuf, rotation: Rotation) -> io::Result<Self> {
        LogFile::open(path, Some(rotation)).map(|file| Self(Arc::new(Mutex::new(file))))
    }

    /// Reopens the file by name.
    pub(crate) fn reopen(&self) {
        if let Err(error) = self.0.lock().reopen() {
            tracing::warn!(%error, "cannot reopen the audit log; continuing with the old file");
        }
    }
}

impl Write for AuditFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.lock().write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.lock().flush()
    }
}
