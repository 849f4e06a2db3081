//! The reasons for refusing a source, and the warnings about one that is accepted. Each message says what to do.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use mvcc::{Alarm, AlarmKind};

/// The advice for every data directory that cannot be imported as it is.
const START_ETCD: &str = "Start etcd on this directory, with the other members of its cluster, and import a snapshot \
    from `etcdctl snapshot save`. To import the database as it is and accept the loss of writes, copy member/snap/db \
    to another directory and pass --skip-hash-check";

/// A file or directory that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{}: {problem}", path.display())]
pub struct Error {
    path: PathBuf,
    problem: Problem,
}

impl Error {
    /// The file or directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What is wrong with it.
    #[must_use]
    pub const fn problem(&self) -> &Problem {
        &self.problem
    }
}

/// What is wrong with a source.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// The operating system reported an error.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// It is none of etcd's files.
    #[error("not a snapshot, a database or a data directory of etcd")]
    NotEtcd,
    /// The file is shorter than its header says.
    #[error("the etcd database is truncated: it has {bytes} of {expected_bytes} bytes. Copy or save it again")]
    Truncated {
        /// The size of the file.
        bytes: u64,
        /// The size of the database.
        expected_bytes: u64,
    },
    /// A page or a record of the database is invalid.
    #[error("the etcd database is damaged: {0}. Use another snapshot, or the data of another member")]
    Damaged(String),
    /// The contents of a snapshot do not match its trailer.
    #[error(
        "the etcd snapshot is damaged: its contents do not match its SHA-256 checksum. Use another copy, or save it again"
    )]
    ChecksumMismatch,
    /// A database without a trailer, and outside its data directory.
    #[error(
        "the etcd database has no checksum: it is a truncated snapshot or a copy of member/snap/db, which can lack the latest writes. Use the whole data directory or a file from `etcdctl snapshot save`, or pass --skip-hash-check to import it as it is"
    )]
    NoChecksum,
    /// A newer etcd has written the database.
    #[error(
        "etcd's storage version {0} is newer than this version of Sinew can read. Upgrade Sinew, or downgrade etcd and save a new snapshot"
    )]
    NewerVersion(String),
    /// Another process has locked the database.
    #[error(
        "etcd is running and has locked its database. Stop etcd, or import a snapshot from `etcdctl snapshot save`"
    )]
    Running,
    /// There is no log to check the database against.
    #[error(
        "etcd's write-ahead log is missing, so the database may lack the latest writes. If etcd ran with --wal-dir, pass that directory as --etcd-wal-dir. To import the database as it is, copy member/snap/db to another directory and pass --skip-hash-check"
    )]
    NoLog,
    /// The log cannot be read to its end.
    #[error("etcd's write-ahead log is damaged or was cut off by a crash: {0}. {START_ETCD}")]
    DamagedLog(String),
    /// The log belongs to another member, or is older than the database.
    #[error("etcd's write-ahead log does not match the database: {0}. {START_ETCD}")]
    LogMismatch(String),
    /// The member has logged or received changes that its database lacks.
    #[error(
        "etcd's database lags its log and may lack acknowledged writes: it is at index {applied}, but {missing}. {START_ETCD}"
    )]
    Lagging {
        /// The index of the last log entry that the database records.
        applied: u64,
        /// What the database lacks.
        missing: String,
    },
}

impl Problem {
    pub(crate) fn at(self, path: &Path) -> Error {
        Error { path: path.to_owned(), problem: self }
    }
}

/// Adds the path to the error of a result.
pub(crate) trait At<T> {
    fn at(self, path: &Path) -> Result<T, Error>;
}

impl<T, E: Into<Problem>> At<T> for Result<T, E> {
    fn at(self, path: &Path) -> Result<T, Error> {
        self.map_err(|cause| cause.into().at(path))
    }
}

/// Something that the operator should know about a source that can be imported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Warning {
    /// The member has stored keys through the v2 API.
    V2Data,
    /// The file that holds the v2 store cannot be decoded.
    UnreadableV2Store(PathBuf),
    /// The data directory belongs to one of this many members.
    SeveralMembers(usize),
    /// An alarm is active.
    Alarm(Alarm),
    /// One of the two meta pages of a database is invalid, and no checksum or log shows that nothing is lost.
    InvalidMetaPage,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V2Data => f.write_str("etcd has stored keys through its v2 API. They are not imported."),
            Self::UnreadableV2Store(path) => write!(
                f,
                "{} is damaged, so it is unknown whether etcd has v2 keys. These are never imported.",
                path.display()
            ),
            Self::SeveralMembers(count) => write!(
                f,
                "The directory lists {count} members. It lacks any writes that the others accepted without this member; import the member with the highest revision."
            ),
            Self::Alarm(Alarm { member, kind: AlarmKind::NoSpace }) => write!(
                f,
                "etcd's member {:x} has the NOSPACE alarm, which is not imported. Check that the new quota is large enough.",
                member.0
            ),
            Self::Alarm(Alarm { member, kind: AlarmKind::Corrupt }) => write!(
                f,
                "etcd's member {:x} has the CORRUPT alarm: its data differs from that of the others. Import the data of a healthy member.",
                member.0
            ),
            Self::InvalidMetaPage => f.write_str(
                "One of the two meta pages of etcd's database is damaged. Its last transaction may be missing.",
            ),
        }
    }
}
