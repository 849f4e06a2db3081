//! Opens, verifies and summarizes the input of the `snapshot` subcommands: a snapshot of Sinew or of etcd, or the data
//! directory of a stopped etcd.
//!
//! Invariant: the input is only read, and its format is determined by its contents.

use std::cell::Cell;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};

use base::{Fault, Revision};
use bytes::Bytes;
use etcd_files::{Kind, Source};
use flate2::bufread::MultiGzDecoder;
use procedures::backup::Origin;
use storage::SnapshotFile;
use storage::disk::io_fault;

use crate::progress::Progress;

/// The first bytes of a compressed snapshot, as an archive has them.
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The first byte of the rows that describe a store.
const ABOUT_STORE: u8 = mvcc::STATE_ROW[0];

/// What a snapshot holds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Summary {
    /// CRC-32C over all rows.
    pub hash: u32,
    /// The revision.
    pub revision: i64,
    /// The number of stored key versions that can still be read, and of deletions. For etcd's files, the number of all
    /// entries, as `etcdutl` reports it.
    pub keys: u64,
    /// Bytes of the file.
    pub bytes: u64,
    /// The cluster that was saved. Files of etcd and of releases up to 0.2 do not describe it.
    pub origin: Option<Origin>,
    /// Whether the snapshot has no history, which is true of every snapshot of several partitions.
    pub is_compacted: bool,
    /// The limits for clients.
    pub limits: mvcc::LimitSet,
}

/// How etcd's files are opened. Sinew's are always verified.
#[derive(Debug, Clone, Default)]
pub struct InputOptions {
    /// Whether a database without a checksum, or with a wrong one, is accepted.
    pub skips_hash_check: bool,
    /// The log of a data directory, if it is stored elsewhere.
    pub etcd_wal_dir: Option<PathBuf>,
}

/// A snapshot or a data directory that is about to be restored.
pub struct Input {
    pub(crate) path: PathBuf,
    pub(crate) format: Format,
}

/// The program that wrote an [`Input`], with what was read so far.
#[expect(clippy::large_enum_variant, reason = "a process has one")]
pub(crate) enum Format {
    Sinew(Description),
    Etcd(Box<Source>),
}

/// What a snapshot of Sinew records about itself; see [`Summary`].
pub(crate) struct Description {
    pub(crate) revision: Revision,
    origin: Option<Origin>,
    is_compacted: bool,
    pub(crate) limits: mvcc::LimitSet,
}

impl Description {
    /// Reads it from the rows about the store.
    fn of(file: &Path, rows: &[(Bytes, Bytes)]) -> Result<Self, Fault> {
        let (mut state, mut origin, mut limits) = (None, None, None);
        for (key, value) in rows {
            state = mvcc::state_in(key, value)?.or(state);
            origin = Origin::in_row(key, value)?.or(origin);
            limits = mvcc::LimitSet::in_row(key, value).map_err(|fault| unusable(file, fault))?.or(limits);
        }
        let state =
            state.ok_or_else(|| Fault::Refused(format!("{} does not contain the state of a store", file.display())))?;
        Ok(Self {
            revision: state.revision,
            // An older release restores the row as data, and saves it again with its own snapshots.
            origin: origin.filter(|origin| origin.revision == state.revision),
            is_compacted: state.compacted == state.revision,
            limits: limits.unwrap_or_default(),
        })
    }
}

impl Input {
    /// Opens `path`. A file of etcd is verified now, and one of Sinew while it is restored.
    ///
    /// # Errors
    /// As for [`summary`].
    pub fn open(path: &Path, options: &InputOptions, progress: &dyn Progress) -> Result<Self, Fault> {
        let format = match etcd_kind(path)? {
            None => {
                let position = Cell::new(0);
                progress.report("Opening", 0, 0)?;
                let (snapshot, _) = open_snapshot(path, &position)?;
                Format::Sinew(Description::of(path, &snapshot.skim(ABOUT_STORE)?)?)
            }
            Some(_) => {
                progress.report("Verifying", 0, 0)?;
                Format::Etcd(Box::new(open_etcd(path, options)?))
            }
        };
        Ok(Self { path: path.to_owned(), format })
    }

    /// The cluster that was saved. Unless the input describes it, it is assumed to have one partition.
    #[must_use]
    pub fn origin(&self) -> Origin {
        match &self.format {
            Format::Sinew(Description { origin: Some(origin), .. }) => origin.clone(),
            Format::Sinew(description) => Origin::single(description.revision),
            Format::Etcd(source) => Origin::single(source.metadata().revision),
        }
    }

    /// Whether the cluster may have had several partitions that the input does not record.
    #[must_use]
    pub fn may_omit_partitions(&self) -> bool {
        matches!(&self.format, Format::Sinew(Description { origin: None, is_compacted: true, .. }))
    }

    /// Whether etcd wrote the input.
    #[must_use]
    pub fn is_from_etcd(&self) -> bool {
        matches!(self.format, Format::Etcd(_))
    }
}

/// Verifies a snapshot or a data directory, and summarizes its contents.
///
/// # Errors
/// [`Fault::Refused`] if it is not a snapshot, or one of etcd's that cannot be used; [`Fault::Corrupt`] if it is
/// truncated or altered, or if no member can start from it; [`Fault::Io`].
pub fn summary(path: &Path, options: &InputOptions, progress: &dyn Progress) -> Result<Summary, Fault> {
    if etcd_kind(path)?.is_none() {
        return read(path, ("Verifying", progress), |_, _| Ok(()));
    }
    progress.report("Verifying", 0, 0)?;
    let source = open_etcd(path, options)?;
    visit_etcd(&source, ("Verifying", progress), |_| Ok(()))?;
    let (status, metadata) = (source.status().map_err(refused)?, source.metadata());
    Ok(Summary {
        hash: status.hash,
        revision: metadata.revision.0,
        keys: status.total_keys,
        bytes: status.total_bytes,
        origin: None,
        limits: mvcc::LimitSet::default(),
        is_compacted: metadata.compaction_floor == metadata.revision,
    })
}

/// The name of a step, and the observer of its progress.
pub(crate) type Step<'a> = (&'static str, &'a dyn Progress);

/// What kind of etcd's files `path` is, if any. A pipe is not examined, because that would consume its first bytes.
pub(crate) fn etcd_kind(path: &Path) -> Result<Option<Kind>, Fault> {
    if !path.is_file() && !path.is_dir() {
        return Ok(None);
    }
    match etcd_files::recognize(path).map_err(refused)? {
        None if path.is_dir() => Err(Fault::Refused(format!(
            "{} is a directory, but not a data directory of etcd, which contains member/snap/db: specify a snapshot \
             file; to make one from Sinew's data directories, see `sinew recover --help`",
            path.display()
        ))),
        kind => Ok(kind),
    }
}

/// Opens `path` if it is etcd's, to look something up. A copy of a database is accepted although it has no checksum.
pub(crate) fn open_if_etcd(path: &Path) -> Result<Option<Source>, Fault> {
    let options = |kind| InputOptions { skips_hash_check: matches!(kind, Kind::Database), etcd_wal_dir: None };
    etcd_kind(path)?.map(|kind| open_etcd(path, &options(kind))).transpose()
}

fn open_etcd(path: &Path, options: &InputOptions) -> Result<Source, Fault> {
    let InputOptions { skips_hash_check, etcd_wal_dir } = options.clone();
    Source::open(path, &etcd_files::Options { skip_hash_check: skips_hash_check, wal_dir: etcd_wal_dir })
        .map_err(refused)
}

/// Reads all events of one of etcd's files, in order.
pub(crate) fn visit_etcd(
    source: &Source,
    (step, progress): Step<'_>,
    mut each: impl FnMut(mvcc::Event) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let mut events = source.events();
    while let Some(event) = events.next() {
        each(event.map_err(refused)?)?;
        progress.report(step, events.bytes_read(), source.file_bytes())?;
    }
    Ok(())
}

/// The message names the file and says what to do.
#[expect(clippy::needless_pass_by_value, reason = "it is an argument of `map_err`")]
fn refused(error: etcd_files::Error) -> Fault {
    Fault::Refused(error.to_string())
}

/// Reads a whole snapshot of Sinew, which may be compressed, row by row, and verifies that a member can start from it.
pub(crate) fn read(
    file: &Path,
    (step, progress): Step<'_>,
    mut each: impl FnMut(Bytes, Bytes) -> Result<(), Fault>,
) -> Result<Summary, Fault> {
    let position = Cell::new(0);
    let (mut snapshot, bytes) = open_snapshot(file, &position)?;
    let (mut hash, mut keys) = (0, 0);
    let mut verifier = mvcc::Verifier::default();
    let mut about_store = Vec::new();
    while let Some(rows) = snapshot.next_rows()? {
        for (key, value) in rows {
            match key.first() {
                Some(&(mvcc::CURRENT_ROWS | mvcc::HISTORY_ROWS)) => keys += 1,
                Some(&ABOUT_STORE) => about_store.push((key.clone(), value.clone())),
                _ => {}
            }
            hash = mvcc::append_hash(hash, &key, &value);
            let value = verifier.take(&key, value).map_err(|fault| unusable(file, fault))?;
            each(key, value)?;
        }
        progress.report(step, position.get(), bytes)?;
    }
    let Description { revision, origin, is_compacted, limits } = Description::of(file, &about_store)?;
    verifier.finish().map_err(|fault| unusable(file, fault))?;
    Ok(Summary { hash, revision: revision.0, keys, bytes, origin, is_compacted, limits })
}

/// Returns the size of the file too. `position` follows the bytes that are read from it.
fn open_snapshot<'a>(file: &Path, position: &'a Cell<u64>) -> Result<(SnapshotFile<Box<dyn Read + 'a>>, u64), Fault> {
    let input = File::open(file).map_err(|error| io_fault("open", file, &error))?;
    let bytes = input.metadata().map_err(|error| io_fault("stat", file, &error))?.len();
    let input = decompressed(Counted { input, position }).map_err(|error| io_fault("read", file, &error))?;
    Ok((SnapshotFile::open(input, &file.display().to_string())?, bytes))
}

/// A file, and the number of bytes that were read from it.
struct Counted<'a> {
    input: File,
    position: &'a Cell<u64>,
}

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.input.read(buffer).inspect(|count| self.position.update(|position| position + *count as u64))
    }
}

fn decompressed(input: Counted<'_>) -> std::io::Result<Box<dyn Read + '_>> {
    let mut input = BufReader::new(input);
    // Unlike `GzDecoder`, this one does not ignore data after the end.
    Ok(if input.fill_buf()?.starts_with(&GZIP_MAGIC) { Box::new(MultiGzDecoder::new(input)) } else { Box::new(input) })
}

/// Names the file in a fault of its rows.
pub(crate) fn unusable(file: &Path, fault: Fault) -> Fault {
    if !fault.is_corruption() {
        return fault;
    }
    let detail = format!("no member can start from this snapshot, use another one ({})", fault.finding());
    Fault::corrupt(file.display().to_string(), detail)
}
