//! Reads and writes the objects of an archive, through `object_store`.
//!
//! Invariant: memory does not grow with the size of a snapshot, and no error contains a secret.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig};

use crate::catalog::{Catalog, SnapshotName, segment_damage, segment_name};
use crate::error::Error;
use crate::location::Location;
use crate::segment::{Encoded, Stored};

/// The size of the parts in which a snapshot is transferred, so that each fits in the timeout of a request.
const PART_BYTES: u64 = 8 << 20;
/// S3 accepts this many parts.
const PARTS_MAX: u64 = 10_000;
/// Segments that are read ahead.
const READS_MAX: usize = 4;
/// The library repeats a failed request this often. A caller that must outlast an outage retries by itself.
const RETRIES_MAX: usize = 3;
/// In a directory, an unfinished object of this age was left by a process that was killed.
const UNFINISHED_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// The variables whose values are removed from errors.
const SECRET_VARIABLES: [&str; 4] =
    ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_SSE_CUSTOMER_KEY_BASE64"];
const MISSING: &str = "is missing";

/// An archive.
pub struct Archive {
    store: Arc<dyn ObjectStore>,
    location: Location,
}

impl Archive {
    /// Prepares the access. A bucket is configured by the `AWS_*` variables.
    ///
    /// # Errors
    /// The directory does not exist, or a variable is invalid.
    pub fn open(location: Location) -> Result<Self, String> {
        let invalid = |error: object_store::Error| format!("cannot open {location}: {}", describe(&error));
        let store: Arc<dyn ObjectStore> = match &location {
            // Creating it would hide a mistyped path, or a volume that is not mounted.
            Location::Directory(path) if !path.is_dir() => {
                return Err(format!("{location} is not a directory: create it, or check the path"));
            }
            Location::Directory(path) => {
                Arc::new(LocalFileSystem::new_with_prefix(path).map_err(invalid)?.with_fsync(true))
            }
            Location::Bucket(bucket, prefix) => {
                let store = configured_builder()?.with_bucket_name(bucket).build().map_err(invalid)?;
                Arc::new(PrefixStore::new(store, prefix.clone()))
            }
        };
        Ok(Self { store, location })
    }

    /// Where it is.
    #[must_use]
    pub const fn location(&self) -> &Location {
        &self.location
    }

    /// Lists its objects.
    ///
    /// # Errors
    /// The store failed.
    pub async fn list(&self) -> Result<Catalog, Error> {
        let mut catalog = Catalog::default();
        // Snapshots come first, so that the segment which one names is listed too.
        for directory in ["snapshots", "changes"] {
            let mut objects = self.store.list(Some(&directory.into()));
            while let Some(object) = objects.try_next().await.map_err(|error| self.failed("list", &error))? {
                catalog.add(object.location.as_ref(), object.size);
            }
        }
        Ok(catalog)
    }

    /// Reads a segment, if it exists.
    ///
    /// # Errors
    /// It is damaged, or the store failed.
    pub async fn find_segment(&self, sequence: u64) -> Result<Option<Stored>, Error> {
        match async { self.store.get(&segment_name(sequence).into()).await?.bytes().await }.await {
            Ok(bytes) => Encoded(bytes).decode(sequence).map(Some),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed("read from", &error)),
        }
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

    /// Stores a segment durably, unless one with its number exists. Returns whether it was created.
    ///
    /// # Errors
    /// The store failed. The segment may or may not have been created.
    pub async fn create_segment(&self, sequence: u64, encoded: &Encoded) -> Result<bool, Error> {
        let name = segment_name(sequence).into();
        match self.store.put_opts(&name, encoded.0.clone().into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.failed("write to", &error)),
        }
    }

    /// Stores a file as a snapshot.
    ///
    /// # Errors
    /// The store or the file failed.
    pub async fn upload(&self, name: SnapshotName, file: &std::path::Path) -> Result<(), Error> {
        let begun = self.store.put_multipart(&name.to_string().into()).await;
        let mut upload = begun.map_err(|error| self.failed("write to", &error))?;
        let sent = self.send_parts(&mut *upload, file).await;
        if sent.is_err() {
            // If this fails too, the parts stay invisible until the bucket's lifecycle rule removes them.
            drop(upload.abort().await);
        }
        sent
    }

    async fn send_parts(&self, upload: &mut dyn MultipartUpload, path: &std::path::Path) -> Result<(), Error> {
        let unreadable = |error| Error::Unavailable(format!("cannot read {}: {error}", path.display()));
        let file = File::open(path).map_err(unreadable)?;
        let part_bytes = PART_BYTES.max(file.metadata().map_err(unreadable)?.len().div_ceil(PARTS_MAX));
        loop {
            let mut part = Vec::new();
            if (&file).take(part_bytes).read_to_end(&mut part).map_err(unreadable)? == 0 {
                return upload.complete().await.map(drop).map_err(|error| self.failed("write to", &error));
            }
            upload.put_part(part.into()).await.map_err(|error| self.failed("write to", &error))?;
        }
    }

    /// Copies a snapshot to a file, without verifying it. `progress` receives the bytes so far, and the size.
    ///
    /// # Errors
    /// It is missing, or the store or the file failed.
    pub async fn download(
        &self,
        name: SnapshotName,
        path: &std::path::Path,
        progress: &dyn Fn(u64, u64),
    ) -> Result<(), Error> {
        let unwritable = |error| Error::Unavailable(format!("cannot write {}: {error}", path.display()));
        let unreadable = |error| match error {
            object_store::Error::NotFound { .. } => name.damage(MISSING).into(),
            error => self.failed("read from", &error),
        };
        let object = Path::from(name.to_string());
        let size = self.store.head(&object).await.map_err(unreadable)?.size;
        let mut file = File::create(path).map_err(unwritable)?;
        for start in (0..size).step_by(PART_BYTES as usize) {
            let end = size.min(start + PART_BYTES);
            file.write_all(&self.store.get_range(&object, start..end).await.map_err(unreadable)?)
                .map_err(unwritable)?;
            progress(end, size);
        }
        Ok(())
    }

    /// Deletes objects in order. Those that no longer exist are skipped.
    ///
    /// # Errors
    /// The store failed.
    pub async fn delete(&self, names: Vec<String>) -> Result<(), Error> {
        let mut deleted = self.store.delete_stream(stream::iter(names).map(|name| Ok(name.into())).boxed());
        while let Some(result) = deleted.next().await {
            match result {
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.failed("delete from", &error)),
            }
        }
        Ok(())
    }

    /// In a directory, removes the files `NAME#NUMBER` that killed processes have left. The library hides them.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove_unfinished(&self) -> Result<(), Error> {
        let Location::Directory(root) = &self.location else { return Ok(()) };
        for directory in ["snapshots", "changes"] {
            for entry in root.join(directory).read_dir().into_iter().flatten().flatten() {
                let mut named = Catalog::default();
                if let Some((name, _)) = entry.file_name().to_str().and_then(|name| name.rsplit_once('#')) {
                    named.add(&format!("{directory}/{name}"), 1);
                }
                let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
                if named.bytes > 0 && age() > Some(UNFINISHED_AGE) {
                    let failed = |error| Error::Unavailable(format!("cannot remove {:?}: {error}", entry.path()));
                    std::fs::remove_file(entry.path()).map_err(failed)?;
                }
            }
        }
        Ok(())
    }

    fn failed(&self, action: &str, error: &object_store::Error) -> Error {
        Error::Unavailable(format!("cannot {action} {}: {}", self.location, describe(error)))
    }
}

fn configured_builder() -> Result<AmazonS3Builder, String> {
    let retry = RetryConfig { max_retries: RETRIES_MAX, ..RetryConfig::default() };
    let builder = AmazonS3Builder::from_env().with_retry(retry);
    let endpoints = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint];
    match endpoints.iter().find_map(|key| builder.get_config_value(key)) {
        Some(url) if url.contains('@') => Err("AWS_ENDPOINT_URL must not contain credentials".to_owned()),
        Some(url) if url.starts_with("http://") => Ok(builder.with_allow_http(true)),
        Some(url) if !url.starts_with("https://") => {
            Err("AWS_ENDPOINT_URL must begin with https:// or http://".to_owned())
        }
        Some(_) | None => Ok(builder),
    }
}

fn describe(error: &object_store::Error) -> String {
    let mut text = error.to_string();
    let root = std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source()).last();
    if let Some(cause) = root.map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    redacted(&text, SECRET_VARIABLES.iter().filter_map(|name| std::env::var(name).ok()))
}

/// Of the XML of an S3 error, keeps only the code and the message: the rest may repeat the request with its token.
fn redacted(text: &str, secrets: impl Iterator<Item = String>) -> String {
    let element = |name: &str| text.split_once(&format!("<{name}>"))?.1.split_once('<').map(|(value, _)| value);
    let before = text.split('<').next().unwrap_or_default();
    let kept = format!("{before}{}", ["Code", "Message"].map(|name| element(name).unwrap_or_default()).join(" "));
    let kept = secrets.filter(|secret| !secret.is_empty()).fold(kept, |kept, secret| kept.replace(&secret, "[secret]"));
    kept.replace(char::is_control, " ").trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_keeps_its_reason_and_loses_every_secret() {
        let text = "403 for hunter2: <?xml version=\"1.0\"?>\n<Error><Code>SignatureDoesNotMatch</Code><Message>Check \
                    your key.</Message><CanonicalRequest>x-amz-security-token:temporary</CanonicalRequest></Error>";
        let secrets = ["hunter2".to_owned(), String::new()];
        assert_eq!(redacted(text, secrets.into_iter()), "403 for [secret]: SignatureDoesNotMatch Check your key.");
    }

    #[test]
    fn only_old_unfinished_objects_of_the_archive_are_removed() {
        let root = tempfile::tempdir().unwrap();
        let changes = root.path().join("changes");
        std::fs::create_dir(&changes).unwrap();
        let names = ["000000000001#1", "000000000002#1", "000000000003", "notes#1"];
        for name in names {
            let age = if name == names[1] { Duration::ZERO } else { 2 * UNFINISHED_AGE };
            File::create(changes.join(name)).unwrap().set_modified(std::time::SystemTime::now() - age).unwrap();
        }
        Archive::open(Location::Directory(root.path().into())).unwrap().remove_unfinished().unwrap();
        assert_eq!(names.map(|name| changes.join(name).exists()), [false, true, true, true]);
    }
}
