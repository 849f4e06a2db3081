//! Copies the events of the source to the target.
//!
//! Invariant: at most one response of the source and one batch are in memory, however large a revision is. The target
//! applies a batch only at its cursor; if another process has moved that, copying restarts from there.

use std::convert::Infallible;
use std::time::Duration;

use api::mvccpb::event::EventType;
use api::mvccpb::{Event, KeyValue};
use api::sinew::v1::{ImportChangesRequest, ImportStatusResponse};
use base::{LeaseId, Revision};
use connect::Failure;
use connect::follow::{Update, revision_of};
use futures_util::FutureExt as _;
use mvcc::{ImportBatcher, ImportChanges, ImportCursor, ImportEvent};
use tokio::time::timeout;
use tonic::Code;

use super::context::Context;
use super::feed::Feed;
use super::origin;
use crate::store::Error;

/// How long to wait for the events at the cursor if no others are due. etcd reads history every 100 ms, and sends
/// nothing if the cursor's events are compacted.
const FIRST_EVENTS_TIMEOUT: Duration = Duration::from_millis(300);

/// Copies changes from the target's cursor on.
pub(super) struct Copier<'a, 'b> {
    context: &'a Context<'b>,
    feed: Feed<'a>,
    /// The first update, which was read for the check of the source.
    first: Option<Update>,
    batcher: ImportBatcher,
    /// The last complete revision of the target, as far as it is known.
    cursor: i64,
}

impl<'a, 'b> Copier<'a, 'b> {
    /// Starts at the cursor in `status`. Fails unless the target is a copy of the source at that revision.
    pub(super) async fn open(context: &'a Context<'b>, status: &ImportStatusResponse) -> Result<Self, Error> {
        let (cursor, latest) = (status.cursor, context.source.revision().await?);
        if latest < cursor {
            return Err(origin::mismatch(&format!("it is at revision {cursor}, and the source only at {latest}")));
        }
        let mut feed = Feed::open(&context.source, cursor, false).await?;
        let first = match latest > cursor {
            true => Some(feed.next().await?),
            false => timeout(FIRST_EVENTS_TIMEOUT, feed.next()).await.ok().transpose()?,
        };
        let events = first.as_ref().map_or(&[][..], |update| &update.events);
        origin::check(&context.source, &context.target, cursor, events).await?;
        let batcher = ImportBatcher::new(ImportCursor { revision: Revision(cursor), events: status.offset });
        Ok(Self { context, feed, first, batcher, cursor })
    }

    /// Copies changes as they happen.
    pub(super) async fn run(&mut self) -> Result<Infallible, Error> {
        loop {
            self.step().await?;
        }
    }

    /// Copies at least the changes up to `revision`, and returns the cursor.
    pub(super) async fn catch_up(&mut self, revision: i64) -> Result<i64, Error> {
        self.feed.request_progress();
        while self.cursor < revision {
            self.step().await?;
        }
        Ok(self.cursor)
    }

    async fn step(&mut self) -> Result<(), Error> {
        if !self.copy_next().await? {
            let (context, status) = (self.context, self.context.status().await?);
            let cursor = ImportCursor { revision: Revision(status.cursor), events: status.offset };
            let feed = Feed::open(&context.source, status.cursor, false).await?;
            *self = Self { context, feed, first: None, batcher: ImportBatcher::new(cursor), cursor: status.cursor };
        }
        Ok(())
    }

    /// Waits for changes and copies them, with those that arrive meanwhile. Returns false if the cursor has moved.
    async fn copy_next(&mut self) -> Result<bool, Error> {
        let mut next = match self.first.take() {
            Some(update) => Some(update),
            None => Some(self.feed.next().await?),
        };
        while let Some(update) = next {
            let before = self.cursor;
            for event in update.events.into_iter().filter(|event| revision_of(event) > before) {
                if let Some(batch) = self.batcher.push(from_wire(event))
                    && !self.send(batch).await?
                {
                    return Ok(false);
                }
            }
            self.batcher.complete(Revision(update.complete));
            next = if self.cursor == before { self.feed.next().now_or_never().transpose()? } else { None };
        }
        match self.batcher.take() {
            Some(batch) => self.send(batch).await,
            None => Ok(true),
        }
    }

    /// Returns whether the cursor is at the end of the batch afterwards.
    async fn send(&mut self, batch: ImportChanges) -> Result<bool, Error> {
        let request = ImportChangesRequest {
            after: batch.from.revision.0,
            offset: batch.from.events,
            through: batch.to.revision.0,
            events: batch.events.into_iter().map(to_wire).collect(),
        };
        let response = self.context.target.call(request).await.map_err(|error| match error.code() {
            Some(Code::OutOfRange) => Error::fatal(format!(
                "{}; restart the members of the target with the source's --max-request-bytes, and repeat the command",
                Failure::from(error).reason()
            )),
            _ => error,
        })?;
        self.cursor = response.cursor;
        Ok(ImportCursor { revision: Revision(response.cursor), events: response.offset } == batch.to)
    }
}

fn from_wire(event: Event) -> ImportEvent {
    let kind = event.r#type();
    let KeyValue { key, create_revision, mod_revision, version, value, lease } = event.kv.unwrap_or_default();
    let (create_revision, mod_revision, lease) = (Revision(create_revision), Revision(mod_revision), LeaseId(lease));
    match kind {
        EventType::Put => {
            ImportEvent::Put(mvcc::KeyValue { key, create_revision, mod_revision, version, lease, value })
        }
        EventType::Delete => ImportEvent::Delete(key, mod_revision),
    }
}

fn to_wire(event: ImportEvent) -> Event {
    let (kind, pair) = match event {
        ImportEvent::Put(mvcc::KeyValue { key, create_revision, mod_revision, version, lease, value }) => {
            let (create_revision, mod_revision, lease) = (create_revision.0, mod_revision.0, lease.0);
            (EventType::Put, KeyValue { key, create_revision, mod_revision, version, value, lease })
        }
        ImportEvent::Delete(key, revision) => {
            (EventType::Delete, KeyValue { key, mod_revision: revision.0, ..KeyValue::default() })
        }
    };
    Event { r#type: kind.into(), kv: Some(pair), prev_kv: None }
}
