//! Recognizes etcd's files, and opens one with the checks that its kind allows.
//!
//! Invariant: unless the operator waives it, either a checksum or the member's log shows that the database is complete.

use std::fmt;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use crate::database::{Database, Events, Status};
use crate::error::{At, Error, Problem, Warning};
use crate::metadata::Metadata;
use crate::{bolt, checksum, data_dir};

/// The forms in which etcd's data can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A file from `etcdctl snapshot save`: a database and its checksum.
    Snapshot,
    /// A database without a checksum, such as a copy of `member/snap/db`.
    Database,
    /// The data directory of a member, which has a database and a log.
    DataDir,
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Snapshot => "etcd snapshot",
            Self::Database => "etcd database",
            Self::DataDir => "etcd data directory",
        })
    }
}

/// How to open a source.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// Accepts a [`Kind::Database`], and skips the checksum of a snapshot. A data directory is always checked.
    pub skip_hash_check: bool,
    /// The directory of the log, if etcd ran with `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
}

/// Returns what `path` is, or `None` if it is not from etcd. It reads only a few bytes.
///
/// A data directory may also be named by its `member` directory or its `member/snap/db`.
///
/// # Errors
/// The path cannot be read.
pub fn recognize(path: &Path) -> Result<Option<Kind>, Error> {
    Ok(locate(path)?.map(|(kind, _)| kind))
}

/// etcd's data, opened for reading. While it is open, etcd cannot start on the same database.
#[derive(Debug)]
pub struct Source {
    kind: Kind,
    file_bytes: u64,
    database: Database,
    warnings: Vec<Warning>,
}

impl Source {
    /// Verifies the checksum of a snapshot or the log of a data directory, and reads the metadata.
    ///
    /// # Errors
    /// The source is unreadable, damaged, in use or possibly incomplete. See [`Problem`].
    pub fn open(path: &Path, options: &Options) -> Result<Self, Error> {
        let (kind, file_path) = locate(path)?.ok_or_else(|| Problem::NotEtcd.at(path))?;
        let (database, file_bytes) = open_database(kind, &file_path, options).at(&file_path)?;
        let mut warnings: Vec<_> = database.metadata.alarms.iter().copied().map(Warning::Alarm).collect();
        if kind == Kind::DataDir {
            // The log also reveals what an invalid meta page has hidden.
            warnings.extend(data_dir::check(&database, options.wal_dir.as_deref())?);
        } else if !database.reader.has_both_metas() {
            warnings.push(Warning::InvalidMetaPage);
        }
        Ok(Self { kind, file_bytes, database, warnings })
    }

    /// What was opened.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        self.kind
    }

    /// The revision, the compaction floor, leases, users and alarms.
    #[must_use]
    pub const fn metadata(&self) -> &Metadata {
        &self.database.metadata
    }

    /// The size of the snapshot or database file.
    #[must_use]
    pub const fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// What the operator should know before relying on the import.
    #[must_use]
    pub fn warnings(&self) -> &[Warning] {
        &self.warnings
    }

    /// Streams the changes to keys from the beginning.
    #[must_use]
    pub fn events(&self) -> Events<'_> {
        self.database.events()
    }

    /// Reads the whole database, and summarizes it as `etcdutl snapshot status` does.
    ///
    /// # Errors
    /// A page is unreadable or damaged.
    pub fn status(&self) -> Result<Status, Error> {
        self.database.status().at(&self.database.path)
    }
}

/// Returns the kind of a source and its database file.
fn locate(path: &Path) -> Result<Option<(Kind, PathBuf)>, Error> {
    let attributes = path.metadata().at(path)?;
    if attributes.is_dir() {
        return Ok(data_dir::database_in(path)?.map(|database| (Kind::DataDir, database)));
    }
    // Opening a pipe would block, or consume its contents.
    if !attributes.is_file() || !File::open(path).and_then(|file| bolt::is_bolt(&file)).at(path)? {
        return Ok(None);
    }
    if checksum::has_trailer(attributes.len()) {
        return Ok(Some((Kind::Snapshot, path.to_owned())));
    }
    let resolved = path.canonicalize().at(path)?;
    Ok(Some(if data_dir::is_database(&resolved) {
        (Kind::DataDir, resolved)
    } else {
        (Kind::Database, path.to_owned())
    }))
}

fn open_database(kind: Kind, path: &Path, options: &Options) -> Result<(Database, u64), Problem> {
    let file = File::open(path)?;
    if kind != Kind::Snapshot {
        // etcd holds an exclusive `flock` on its database for as long as it runs.
        file.try_lock_shared().map_err(|cause| match cause {
            TryLockError::WouldBlock => Problem::Running,
            TryLockError::Error(cause) => Problem::Io(cause),
        })?;
    }
    let file_bytes = file.metadata()?.len();
    if kind == Kind::Snapshot && !options.skip_hash_check {
        checksum::verify(&file, file_bytes)?;
    }
    let database = Database::open(path, file)?;
    if kind == Kind::Database && !options.skip_hash_check {
        return Err(Problem::NoChecksum);
    }
    Ok((database, file_bytes))
}
