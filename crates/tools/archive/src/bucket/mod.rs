//! Stores the objects of an archive in an S3 bucket, for `objects`.
//!
//! `variables` configures `object_store`, `transport` sends its requests and detects those without progress, and
//! `failure` classifies and explains its errors. The library's own retries are disabled: they repeat a signature that
//! expires, cannot be observed, and treat a full bucket like an outage.
//!
//! Invariant: a retry repeats only the piece that failed, which is a part, a page, a segment or the rest of a download.

mod failure;
mod transport;
mod variables;

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::path::Path;
use object_store::{GetOptions, GetRange, MultipartId, ObjectStore as _, ObjectStoreExt as _, PutMode, PutPayload};
use tokio::time::{Instant, sleep};

use self::failure::{Action, Failure};
use self::variables::Variables;
use crate::catalog::Span;
use crate::error::Error;
use crate::location::Location;
use crate::objects::Sink;
use crate::upload::Upload;

/// The size of the parts in which a snapshot is uploaded.
const PART_BYTES: u64 = 8 << 20;
/// S3 accepts this many parts.
const PARTS_MAX: u64 = 10_000;
/// Concurrent deletions.
const DELETES_MAX: usize = 16;
/// How long a piece is retried after its first failure.
const RETRY_PERIOD: Duration = Duration::from_secs(5 * 60);
/// An address that has never responded is probably wrong, so it is retried only this long after the first request.
const FIRST_CONTACT_PERIOD: Duration = Duration::from_millis(500);
/// The bounds of the pause after a failure.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// An archive in a bucket.
pub(crate) struct Bucket {
    pub(crate) retry_observer: Box<dyn Fn(&Error) + Send + Sync>,
    client: AmazonS3,
    location: Location,
    prefix: Path,
    /// The directory buckets of S3 Express list in any order, and only from the start.
    has_sorted_listings: bool,
    variables: Variables,
    stall_timeout: Duration,
    has_responded: AtomicBool,
}

impl Bucket {
    pub(crate) fn open(name: &str, prefix: &Path) -> Result<Self, String> {
        let location = Location::Bucket(name.to_owned(), prefix.clone());
        let invalid = |reason| format!("cannot open {location}: {reason}");
        let variables = Variables::parse(std::env::vars_os()).map_err(invalid)?;
        Ok(Self {
            retry_observer: Box::new(|_| ()),
            stall_timeout: variables.stall_timeout().map_err(invalid)?,
            has_sorted_listings: !variables.is_express().map_err(invalid)?,
            client: variables.client(name).map_err(invalid)?,
            location,
            prefix: prefix.clone(),
            variables,
            has_responded: AtomicBool::new(false),
        })
    }

    pub(crate) async fn list(&self, subdirectory: &str, span: Span) -> Result<Vec<(String, u64)>, Error> {
        let prefix = format!("{}/", self.key(subdirectory));
        let (mut objects, mut options) = (Vec::new(), PaginatedListOptions::default());
        if self.has_sorted_listings {
            options.offset = span.after.as_ref().map(|after| format!("{prefix}{after}"));
        }
        loop {
            let request = async || Ok(self.client.list_paginated(Some(&prefix), options.clone()).await?);
            let page = self.retry(Action::List, request).await?;
            for object in page.result.objects {
                let Some(name) = object.location.as_ref().strip_prefix(&prefix) else { continue };
                if span.contains(name) {
                    objects.push((name.to_owned(), object.size));
                } else if self.has_sorted_listings && span.ends_before(name) {
                    return Ok(objects);
                }
            }
            options.offset = None;
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(objects);
            }
        }
    }

    pub(crate) async fn read(&self, name: &str, sink: Sink<'_>) -> Result<bool, Error> {
        let (key, position) = (self.key(name), Cell::new(0));
        // The inner error is that of the sink, which is not retried.
        let read_rest = async || {
            let range = (position.get() > 0).then(|| GetRange::Offset(position.get()));
            let options = GetOptions { range, ..GetOptions::default() };
            let Some(response) = if_present(self.client.get_opts(&key, options).await)? else { return Ok(Ok(false)) };
            let (size, mut pieces) = (response.meta.size, response.into_stream());
            while let Some(piece) = pieces.try_next().await? {
                if let Err(error) = sink(&piece, size) {
                    return Ok(Err(error));
                }
                position.set(position.get() + piece.len() as u64);
            }
            Ok(Ok(true))
        };
        self.retry_from(&position, Action::Read, read_rest).await?
    }

    pub(crate) async fn create(&self, name: &str, contents: Bytes) -> Result<bool, Error> {
        let (key, payload) = (self.key(name), PutPayload::from(contents));
        self.retry(Action::Write, async || {
            match self.client.put_opts(&key, payload.clone(), PutMode::Create.into()).await.map_err(Failure::from) {
                Ok(_) => Ok(true),
                Err(failure) if failure.is_existing_object() => Ok(false),
                Err(failure) => Err(failure),
            }
        })
        .await
    }

    pub(crate) async fn upload(&self, name: &str, source: Upload) -> Result<(), Error> {
        let key = self.key(name);
        let upload = self.retry(Action::Write, async || Ok(self.client.create_multipart(&key).await?)).await?;
        let sent = self.send_parts(&key, &upload, source).await;
        if sent.is_err() {
            // If this fails too, the parts stay invisible until the bucket's lifecycle rule removes them.
            drop(tokio::time::timeout(self.stall_timeout, self.client.abort_multipart(&key, &upload)).await);
        }
        sent
    }

    pub(crate) async fn delete(&self, names: &[String]) -> Result<(), Error> {
        let delete = async |name: &String| {
            let key = self.key(name);
            self.retry(Action::Delete, async || if_present(self.client.delete(&key).await)).await.map(drop)
        };
        stream::iter(names).map(delete).buffered(DELETES_MAX).try_collect().await
    }

    async fn send_parts(&self, key: &Path, upload: &MultipartId, mut source: Upload) -> Result<(), Error> {
        let part_bytes = PART_BYTES.max(source.bytes_max.div_ceil(PARTS_MAX)) as usize;
        let (mut parts, mut size) = (Vec::new(), 0);
        while let Some(part) = source.next_piece(part_bytes).await? {
            let index = parts.len();
            size += part.len() as u64;
            let payload = PutPayload::from(part);
            let request = async || Ok(self.client.put_part(key, upload, index, payload.clone()).await?);
            parts.push(self.retry(Action::Write, request).await?);
        }
        self.retry(Action::Write, async || self.complete(key, upload, &parts, size).await).await
    }

    /// After a completion whose response was lost, the server no longer knows the upload, but has the object.
    async fn complete(&self, key: &Path, upload: &MultipartId, parts: &[PartId], size: u64) -> Result<(), Failure> {
        let failure = match self.client.complete_multipart(key, upload, parts.to_vec()).await {
            Ok(_) => return Ok(()),
            Err(error) => Failure::from(error),
        };
        match self.client.head(key).await.map_err(Failure::from) {
            Ok(object) if object.size == size => Ok(()),
            Err(unknown) if unknown.is_temporary() && !failure.is_full() => Err(unknown),
            Ok(_) | Err(_) => Err(failure),
        }
    }

    async fn retry<T>(&self, action: Action, attempt: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Error> {
        self.retry_from(&Cell::new(0), action, attempt).await
    }

    /// Repeats an attempt after temporary failures. One that advances `position` begins a new piece.
    async fn retry_from<T>(
        &self,
        position: &Cell<u64>,
        action: Action,
        mut attempt: impl AsyncFnMut() -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let mut retries = Retries::new(Instant::now());
        loop {
            let before = position.get();
            let result = transport::until_stalled(self.stall_timeout, retries.stalls, attempt()).await;
            if result.as_ref().err().is_none_or(Failure::is_response) {
                self.has_responded.store(true, Ordering::Relaxed);
            }
            let failure = match result {
                Ok(value) => return Ok(value),
                Err(failure) => failure,
            };
            if position.get() > before {
                retries = Retries::new(Instant::now());
            }
            let has_responded = self.has_responded.load(Ordering::Relaxed);
            let reason = failure.explain(action, has_responded, &self.variables);
            let error = Error::Unavailable(format!("cannot {action} {}: {reason}", self.location));
            let Some(pause) = retries.on_failure(&failure, has_responded, Instant::now()) else { return Err(error) };
            (self.retry_observer)(&error);
            sleep(pause).await;
        }
    }

    fn key(&self, name: &str) -> Path {
        self.prefix.parts().chain(Path::from(name).parts()).collect()
    }
}

/// The failed attempts of one piece.
struct Retries {
    started: Instant,
    first_failure: Option<Instant>,
    backoff: Duration,
    stalls: u32,
}

impl Retries {
    const fn new(started: Instant) -> Self {
        Self { started, first_failure: None, backoff: BACKOFF_MIN, stalls: 0 }
    }

    /// Returns the pause before the next attempt, or `None` if the failure is final.
    fn on_failure(&mut self, failure: &Failure, has_responded: bool, now: Instant) -> Option<Duration> {
        let deadline = match has_responded {
            true => *self.first_failure.get_or_insert(now) + RETRY_PERIOD,
            false => self.started + FIRST_CONTACT_PERIOD,
        };
        let pause = self.backoff;
        self.backoff = BACKOFF_MAX.min(2 * pause);
        self.stalls += u32::from(matches!(failure, Failure::Stalled(_)));
        (failure.is_temporary() && now < deadline).then_some(pause)
    }
}

fn if_present<T>(result: object_store::Result<T>) -> Result<Option<T>, Failure> {
    match result.map_err(Failure::from) {
        Err(failure) if failure.is_missing_object() => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_piece_is_retried_for_minutes_after_its_first_failure_unless_the_server_has_never_responded() {
        let check = |has_responded| {
            let mut retries = Retries::new(Instant::now());
            let (failed, mut waited) = (retries.started + Duration::from_hours(1), Duration::ZERO);
            while let Some(pause) = retries.on_failure(&Failure::Stalled(waited), has_responded, failed + waited) {
                waited += pause;
            }
            waited.as_secs()
        };
        assert_eq!([true, false].map(check), [301, 0]);
    }
}
