//! Reads and writes the objects of an archive, which are stored by `bucket` or by `directory`.
//!
//! Invariant: memory does not grow with the size of a snapshot, and no error contains a secret.

use std::fs::File;
use std::path::{Path, PathBuf};

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::{self, LocalBoxStream, StreamExt as _};

use crate::bucket::Bucket;
use crate::catalog::{Catalog, SnapshotName, Span, segment_damage, segment_name};
use crate::directory::Directory;
use crate::error::Error;
use crate::location::Location;
use crate::segment::{Encoded, Stored};
use crate::upload::Upload;

/// The subdirectory with the snapshots.
pub(crate) const SNAPSHOTS: &str = "snapshots";
/// The subdirectory with the segments.
pub(crate) const CHANGES: &str = "changes";
/// Segments that are read ahead.
const READS_MAX: usize = 4;
const MISSING: &str = "is missing";

/// Receives the consecutive pieces of an object, each with the size of the whole object.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(&[u8], u64) -> Result<(), Error>;

/// An archive. An operation on a bucket retries temporary failures for minutes before it returns an error.
pub struct Archive {
    store: Store,
    location: Location,
}

enum Store {
    Bucket(Box<Bucket>),
    Directory(Directory),
}

impl Archive {
    /// Prepares the access. A bucket is configured by the `AWS_*` variables.
    ///
    /// # Errors
    /// The directory does not exist, or a variable is invalid.
    pub fn open(location: Location) -> Result<Self, String> {
        let store = match &location {
            Location::Directory(path) => Store::Directory(Directory::open(path)?),
            Location::Bucket(name, prefix) => Store::Bucket(Box::new(Bucket::open(name, prefix)?)),
        };
        Ok(Self { store, location })
    }

    /// Sets a function that is called for each failed attempt that is going to be retried.
    #[must_use]
    pub fn with_retry_observer(mut self, observer: impl Fn(&Error) + Send + Sync + 'static) -> Self {
        match &mut self.store {
            Store::Bucket(bucket) => bucket.retry_observer = Box::new(observer),
            Store::Directory(_) => {}
        }
        self
    }

    /// Checks that this user may write to the archive. It succeeds even if the archive is full.
    ///
    /// # Errors
    /// The directory belongs to another user, who could not read the new files.
    pub fn prepare_to_write(&self) -> Result<(), String> {
        match &self.store {
            Store::Bucket(_) => Ok(()),
            Store::Directory(directory) => directory.check_user(),
        }
    }

    /// Where it is.
    #[must_use]
    pub const fn location(&self) -> &Location {
        &self.location
    }

    /// The file of a snapshot, if the archive is a directory. The file may be missing, and must not be changed.
    #[must_use]
    pub fn local_path(&self, name: SnapshotName) -> Option<PathBuf> {
        match &self.location {
            Location::Bucket(..) => None,
            Location::Directory(root) => Some(root.join(name.to_string())),
        }
    }

    /// Lists all its objects. A year has millions, so recurring work lists only a part.
    ///
    /// # Errors
    /// The store failed.
    pub async fn list(&self) -> Result<Catalog, Error> {
        self.list_from(0).await
    }

    /// Lists the segments from this one on, and the snapshots that they continue.
    ///
    /// # Errors
    /// The store failed.
    pub async fn list_from(&self, sequence: u64) -> Result<Catalog, Error> {
        // Snapshots come first, so that the segment which one names is listed too.
        let snapshots = self.extend(Catalog::default(), SNAPSHOTS, Span::starting_at(sequence)).await?;
        self.extend(snapshots, CHANGES, Span::starting_at(sequence)).await
    }

    /// Lists only the snapshots.
    ///
    /// # Errors
    /// The store failed.
    pub async fn list_snapshots(&self) -> Result<Catalog, Error> {
        self.extend(Catalog::default(), SNAPSHOTS, Span::default()).await
    }

    /// Lists only the segments that are older than a snapshot.
    ///
    /// # Errors
    /// The store failed.
    pub async fn list_segments_before(&self, kept: SnapshotName) -> Result<Catalog, Error> {
        self.extend(Catalog::default(), CHANGES, Span::before(kept.sequence)).await
    }

    /// Adds a part of a subdirectory to a catalog.
    pub(crate) async fn extend(
        &self,
        mut catalog: Catalog,
        subdirectory: &'static str,
        span: Span,
    ) -> Result<Catalog, Error> {
        for (name, bytes) in self.store.list(subdirectory, span).await? {
            catalog.add(&format!("{subdirectory}/{name}"), bytes);
        }
        Ok(catalog)
    }

    /// Reads a segment, if it exists.
    ///
    /// # Errors
    /// It is damaged, or the store failed.
    pub async fn find_segment(&self, sequence: u64) -> Result<Option<Stored>, Error> {
        let mut bytes = Vec::new();
        let mut append = |piece: &[u8], _| {
            bytes.extend_from_slice(piece);
            Ok(())
        };
        let exists = self.store.read(&segment_name(sequence), &mut append).await?;
        exists.then(|| Encoded(bytes.into()).decode(sequence)).transpose()
    }

    /// Reads a segment.
    ///
    /// # Errors
    /// It is missing or damaged, or the store failed.
    pub async fn segment(&self, sequence: u64) -> Result<Stored, Error> {
        self.find_segment(sequence).await?.ok_or_else(|| segment_damage(sequence, MISSING).into())
    }

    /// Reads segments in order, a few ahead.
    pub fn segments<'a>(&'a self, all: impl Iterator<Item = u64> + 'a) -> LocalBoxStream<'a, Result<Stored, Error>> {
        stream::iter(all).map(|sequence| self.segment(sequence)).buffered(READS_MAX).boxed_local()
    }

    /// Stores a segment durably, unless one with its number exists. Returns whether it was created. After a lost
    /// response, the existing segment may be this one, which only reading it shows.
    ///
    /// # Errors
    /// The store failed. The segment may or may not have been created.
    pub async fn create_segment(&self, sequence: u64, encoded: &Encoded) -> Result<bool, Error> {
        self.store.create(&segment_name(sequence), encoded).await
    }

    /// Stores a file as a snapshot, and compresses it if the name says so.
    ///
    /// # Errors
    /// The store or the file failed.
    pub async fn upload(&self, name: SnapshotName, file: &Path) -> Result<(), Error> {
        self.store.upload(&name.to_string(), Upload::open(file, name.is_compressed)?).await
    }

    /// Copies a snapshot to a file, without verifying or decompressing it. `progress` receives the bytes so far, and
    /// the size.
    ///
    /// # Errors
    /// It is missing, or the store or the file failed.
    pub async fn download(&self, name: SnapshotName, path: &Path, progress: &dyn Fn(u64, u64)) -> Result<(), Error> {
        let unwritable = |error| Error::Unavailable(format!("cannot write {}: {error}", path.display()));
        let (file, mut written) = (File::create(path).map_err(unwritable)?, 0);
        let mut append = |piece: &[u8], size| {
            durable::append(&file, piece).map_err(unwritable)?;
            written += piece.len() as u64;
            progress(written, size);
            Ok(())
        };
        let exists = self.store.read(&name.to_string(), &mut append).await?;
        if exists { Ok(()) } else { Err(name.damage(MISSING).into()) }
    }

    /// Deletes objects in order, except that adjacent segments may be deleted in any order. It stops at the first
    /// failure, skips objects that no longer exist, and needs no free space.
    ///
    /// # Errors
    /// The store failed.
    pub async fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        for group in names.chunk_by(|one, next| one.starts_with(CHANGES) && next.starts_with(CHANGES)) {
            self.store.delete(group).await?;
        }
        Ok(())
    }

    /// In a directory, removes the unfinished files that killed processes have left.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub async fn remove_unfinished(&self) -> Result<(), Error> {
        match &self.store {
            Store::Bucket(_) => Ok(()),
            Store::Directory(directory) => {
                let directory = directory.clone();
                let task = tokio::task::spawn_blocking(move || directory.remove_abandoned_drafts());
                task.await.expect("a file operation neither panics nor is cancelled")
            }
        }
    }
}

/// The futures are boxed, so that they are compiled only in this crate.
impl Store {
    /// The names within a subdirectory, with their sizes.
    fn list(&self, subdirectory: &'static str, span: Span) -> LocalBoxFuture<'_, Result<Vec<(String, u64)>, Error>> {
        match self {
            Self::Bucket(bucket) => bucket.list(subdirectory, span).boxed_local(),
            Self::Directory(directory) => directory.list(subdirectory, span).boxed_local(),
        }
    }

    /// Returns whether the object exists.
    fn read<'a>(&'a self, name: &'a str, sink: Sink<'a>) -> LocalBoxFuture<'a, Result<bool, Error>> {
        match self {
            Self::Bucket(bucket) => bucket.read(name, sink).boxed_local(),
            Self::Directory(directory) => directory.read(name, sink).boxed_local(),
        }
    }

    /// Returns false if the object exists already.
    fn create<'a>(&'a self, name: &'a str, encoded: &Encoded) -> LocalBoxFuture<'a, Result<bool, Error>> {
        match self {
            Self::Bucket(bucket) => bucket.create(name, encoded.0.clone()).boxed_local(),
            Self::Directory(directory) => directory.create(name, encoded.0.clone()).boxed_local(),
        }
    }

    fn upload<'a>(&'a self, name: &'a str, source: Upload) -> LocalBoxFuture<'a, Result<(), Error>> {
        match self {
            Self::Bucket(bucket) => bucket.upload(name, source).boxed_local(),
            Self::Directory(directory) => directory.upload(name, source).boxed_local(),
        }
    }

    /// Durably deletes objects of one subdirectory, in any order.
    fn delete<'a>(&'a self, names: &'a [String]) -> LocalBoxFuture<'a, Result<(), Error>> {
        match self {
            Self::Bucket(bucket) => bucket.delete(names).boxed_local(),
            Self::Directory(directory) => directory.delete(names).boxed_local(),
        }
    }
}
