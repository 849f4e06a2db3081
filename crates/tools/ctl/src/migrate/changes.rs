//! Copies the events of the source to the target.
//!
//! Invariant: at most one response of the source and one batch are in memory, however large a revision is. The target
//! applies a batch only at its cursor; if another process has moved that, copying restarts from there.

use std::time::Duration;

use api::sinew::v1::{ImportChangesRequest, ImportStatusResponse};
use base::Revision;
use connect::Failure;
use connect::follow::{Update, revision_of};
use futures_util::FutureExt as _;
use mvcc::{ImportBatcher, ImportChanges, ImportCursor};
use tokio::time::timeout;
use tonic::Code;

use super::context::Context;
use super::origin;
use crate::store::{Error, Feed, Store, from_wire, to_wire};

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
}

impl<'a, 'b> Copier<'a, 'b> {
    /// Starts at the cursor in `status`. Fails unless the target is a copy of the source at that revision.
    pub(super) async fn open(context: &'a Context<'b>, status: &ImportStatusResponse) -> Result<Self, Error> {
        let (cursor, latest) = (status.cursor, context.source.revision().await?);
        if latest < cursor {
            let is_switching = context.may_be_committed().await?;
            return Err(if is_switching { unfinished_switch() } else { origin::ahead(cursor, latest) });
        }
        let mut feed = Feed::open(&context.source, cursor).await?;
        let first = match latest > cursor {
            true => Some(feed.next().await?),
            false => timeout(FIRST_EVENTS_TIMEOUT, feed.next()).await.ok().transpose()?,
        };
        let events = first.as_ref().map_or(&[][..], |update| &update.events);
        origin::check(&context.source, context.target, cursor, events).await?;
        context.check_histories().await?;
        origin::pin(context.target, &context.monitor, context.histories.get().source).await?;
        let batcher = ImportBatcher::new(ImportCursor { revision: Revision(cursor), events: status.offset });
        context.cursor.set(cursor);
        Ok(Self { context, feed, first, batcher })
    }

    /// Copies changes as they happen.
    pub(super) async fn run(&mut self) -> Result<!, Error> {
        loop {
            self.step().await?;
        }
    }

    /// Copies at least the changes up to `revision`, and returns the cursor.
    pub(super) async fn catch_up(&mut self, revision: i64) -> Result<i64, Error> {
        self.feed.request_progress();
        while self.context.cursor.get() < revision {
            self.step().await?;
        }
        Ok(self.context.cursor.get())
    }

    async fn step(&mut self) -> Result<(), Error> {
        if !self.copy_next().await? {
            let (context, status) = (self.context, self.context.status().await?);
            let cursor = ImportCursor { revision: Revision(status.cursor), events: status.offset };
            let feed = Feed::open(&context.source, status.cursor).await?;
            context.check_histories().await?;
            context.cursor.set(status.cursor);
            *self = Self { context, feed, first: None, batcher: ImportBatcher::new(cursor) };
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
            let before = self.context.cursor.get();
            for event in update.events.into_iter().filter(|event| revision_of(event) > before) {
                if let Some(batch) = self.batcher.push(from_wire(event))
                    && !self.send(batch).await?
                {
                    return Ok(false);
                }
            }
            self.batcher.complete(Revision(update.complete));
            next =
                if self.context.cursor.get() == before { self.feed.next().now_or_never().transpose()? } else { None };
        }
        match self.batcher.take() {
            Some(batch) => self.send(batch).await,
            None => Ok(true),
        }
    }

    /// Returns whether the cursor is at the end of the batch afterwards.
    async fn send(&self, batch: ImportChanges) -> Result<bool, Error> {
        let (end, cursor) = (batch.to, send(self.context.target, batch).await?);
        self.context.cursor.set(cursor.revision.0);
        Ok(cursor == end)
    }
}

/// Imports a batch, and returns the cursor of the target afterwards.
pub(super) async fn send(target: &Store, batch: ImportChanges) -> Result<ImportCursor, Error> {
    let request = ImportChangesRequest {
        after: batch.from.revision.0,
        offset: batch.from.events,
        through: batch.to.revision.0,
        events: batch.events.into_iter().map(to_wire).collect(),
    };
    let response = target.call(request).await.map_err(|error| match error.code() {
        Some(Code::OutOfRange) => Error::fatal(format!(
            "{}; restart the members of the target with the source's --max-request-bytes, and repeat the command",
            Failure::from(error).reason()
        )),
        _ => error,
    })?;
    Ok(ImportCursor { revision: Revision(response.cursor), events: response.offset })
}

fn unfinished_switch() -> Error {
    Error::fatal(
        "a switch is unfinished: the source is fenced, and the target has all its changes but accepts no writes yet. \
         Complete it with `sinew migrate --finish`"
            .to_owned(),
    )
}
