//! Checks that the database in a data directory has everything that its member has logged or received.
//!
//! Invariant: a directory is accepted only if replaying the rest of its log would change no key, lease, user or role.
//! etcd acknowledges a write once it is in the log, and commits its database up to 100 ms later. Entries that are not
//! marked as committed count too, because etcd does not sync that mark, and another member may have committed them.
//!
//! ```text
//! member/snap/db                 the database; `consistent_index` is its position in the log
//! member/snap/INDEX.snap.db      a database from the leader that has not replaced it yet
//! member/snap/TERM-INDEX.snap    the v2 store
//! member/wal/SEQUENCE-INDEX.wal  the log
//! ```
//!
//! `wal` reads the log, `request` decodes its entries, `replay` decides whether they would change the database, `keys`
//! loads the keys that this depends on, and `v2` looks for data that is not imported.

mod keys;
mod replay;
pub(crate) mod request;
mod v2;
pub(crate) mod wal;

use std::io;
use std::path::{Path, PathBuf};

use base::NodeId;
use bytes::Bytes;

use crate::database::Database;
use crate::error::{At, Error, Problem, Warning};
use crate::schema::bucket;
use request::Logged;
use wal::Item;

const DATABASE: &str = "member/snap/db";
/// The size of the requests after the database's position that are examined. A longer tail is refused.
const TAIL_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The path of the database, if `dir` is a data directory or its `member` directory.
pub(crate) fn database_in(dir: &Path) -> Result<Option<PathBuf>, Error> {
    for database in [dir.join(DATABASE), dir.join("snap/db")] {
        match database.metadata() {
            Ok(_) => return Ok(Some(database)),
            Err(cause) if matches!(cause.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
            Err(cause) => return Err(cause).at(&database),
        }
    }
    Ok(None)
}

/// Whether a canonical path is that of the database in a data directory.
pub(crate) fn is_database(path: &Path) -> bool {
    path.ends_with(DATABASE)
}

/// Checks the directory that contains `database`.
pub(crate) fn check(database: &Database, wal_dir: Option<&Path>) -> Result<Vec<Warning>, Error> {
    let snap_dir = database.path.parent().expect("the database is in the directory snap");
    let member_dir = snap_dir.parent().expect("snap is in the directory member");
    let applied = database.consistent_index;
    let lagging = |missing: String| Problem::Lagging { applied, missing }.at(member_dir);

    if let Some((index, path)) = numbered_files(snap_dir, ".snap.db")?.pop().filter(|(index, _)| *index > applied) {
        return Err(lagging(format!("{} has the leader's data up to index {index}", path.display())));
    }
    let v2_store = numbered_files(snap_dir, ".snap")?.pop();
    let log_dir = wal_dir.map_or_else(|| member_dir.join("wal"), Path::to_owned);
    let mut log = Log { applied, v2_index: v2_store.as_ref().map_or(0, |(index, _)| *index), ..Log::default() };
    wal::read(&log_dir, applied.min(log.v2_index), |item| log.on_item(item))?;

    let members = database.members(bucket::MEMBERS).at(&database.path)?;
    if wal_dir.is_some() && !members.is_empty() && !members.contains(&log.member) {
        let removed = database.members(bucket::MEMBERS_REMOVED).at(&database.path)?;
        if !removed.contains(&log.member) {
            let foreign = format!("it belongs to member {:x} of another cluster", log.member.0);
            return Err(Problem::LogMismatch(foreign).at(&log_dir));
        }
    }
    let expected = applied.max(log.committed);
    if log.last < expected {
        let short = format!("it ends at index {}, but the member has reached index {expected}", log.last);
        return Err(Problem::LogMismatch(short).at(&log_dir));
    }
    if let Some(missing) = replay::first_change(database, &log.tail)? {
        return Err(lagging(missing));
    }

    let mut warnings = Vec::new();
    if members.len() > 1 {
        warnings.push(Warning::SeveralMembers(members.len()));
    }
    if log.has_v2_writes {
        warnings.push(Warning::V2Data);
    } else if let Some((_, path)) = v2_store {
        warnings.extend(v2::inspect(&path)?);
    }
    Ok(warnings)
}

/// What is known about the log so far.
#[derive(Debug, Default)]
struct Log {
    /// The position of the database.
    applied: u64,
    /// The position of the v2 store.
    v2_index: u64,
    member: NodeId,
    committed: u64,
    last: u64,
    /// The entries after `applied` that may matter, with their indexes.
    tail: Vec<(u64, Bytes)>,
    tail_bytes: usize,
    has_v2_writes: bool,
}

impl Log {
    fn on_item(&mut self, item: Item) -> Result<(), Problem> {
        match item {
            Item::Member(member) => self.member = member,
            Item::Committed(index) => self.committed = index,
            Item::Snapshot(index) if index > self.applied => {
                return Err(self.lagging(format!("the log continues after a snapshot at index {index}")));
            }
            Item::Snapshot(index) => self.last = self.last.max(index),
            Item::Entry { index, request } => return self.on_entry(index, request),
        }
        Ok(())
    }

    fn on_entry(&mut self, index: u64, request: Bytes) -> Result<(), Problem> {
        if index.saturating_sub(1) > self.last.max(self.applied) {
            return Err(self.lagging(format!("the log continues at index {index} after a gap")));
        }
        // A new leader replaces entries by logging the same indexes again.
        self.last = index;
        while let Some((_, replaced)) = self.tail.pop_if(|(logged, _)| *logged >= index) {
            self.tail_bytes -= replaced.len();
        }
        match Logged::decode(request.clone()) {
            Logged::Harmless => {}
            Logged::V2Write => self.has_v2_writes |= index > self.v2_index,
            Logged::Request(..) | Logged::Unknown if index <= self.applied => {}
            Logged::Request(..) | Logged::Unknown => {
                self.tail_bytes += request.len();
                self.tail.push((index, request));
            }
        }
        if self.tail_bytes > TAIL_BYTES_MAX {
            return Err(self.lagging(format!("the log has more than {} MiB of later requests", TAIL_BYTES_MAX >> 20)));
        }
        Ok(())
    }

    const fn lagging(&self, missing: String) -> Problem {
        Problem::Lagging { applied: self.applied, missing }
    }
}

/// The files whose names end in a hexadecimal index and `suffix`, in the order of their names.
fn numbered_files(dir: &Path, suffix: &str) -> Result<Vec<(u64, PathBuf)>, Error> {
    let mut files = Vec::new();
    for entry in dir.read_dir().at(dir)? {
        let path = entry.at(dir)?.path();
        let stem = path.file_name().and_then(|name| name.to_str()?.strip_suffix(suffix));
        if let Some(index) = stem.and_then(|stem| u64::from_str_radix(stem.rsplit('-').next()?, 16).ok()) {
            files.push((index, path));
        }
    }
    files.sort_unstable_by(|left, right| left.1.cmp(&right.1));
    Ok(files)
}
