//! Merges the pages of holders with the local store of group 0 into the rows of a snapshot file.
//!
//! Invariant: each partition belongs to exactly one cursor until its last page has arrived, and a row is yielded only
//! when every cursor has reached it. A cursor requests more rows only after all its earlier ones were yielded, so the
//! merge holds one page per cursor. A pin outlasts a split. Without one, the successors of a partition continue its
//! cursor, because together they have its rows. After a merge they have more, which another cursor receives too.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use base::{Fault, GroupId, Instant, Revision};
use bytes::Bytes;
use futures_util::future::join_all;
use mvcc::{CURRENT_ROWS, KeySummary, LEASE_ROWS, Reject, SavedKeys, State, View};
use placement::Partitioning;

use super::holder;
use super::host::SnapshotHost;
use super::message::{Page, Request, Rows};
use super::pins::RENEWAL_INTERVAL;
use crate::backup;
use crate::host::PageMemory;
use crate::remote::page_size::PageSize;
use crate::remote::read::Error;
use crate::remote::{self, Call, Retry, Service, Target};
use crate::routing::{MoveWait, Routing};

/// The maximum number of attempts to pin a revision that is compacted concurrently.
const ATTEMPTS_MAX: usize = 8;

/// A snapshot in progress.
pub struct Download(Stage);

enum Stage {
    Keys(Box<Merge>),
    Metadata(Metadata),
    Complete,
}

impl Download {
    /// Starts a snapshot that has everything that was acknowledged before the call. `id` is a random number, and the
    /// other arguments are those of [`Backup::new`](backup::Backup::new).
    ///
    /// # Errors
    /// There is no leader, or no holder of some partition responds.
    pub async fn open<H: SnapshotHost>(
        host: &H,
        id: u64,
        founded: &Partitioning,
        window: u64,
    ) -> Result<Self, Error<H::Error>> {
        for _ in 0..ATTEMPTS_MAX {
            match Merge::open(host, id, founded, window).await {
                Err(Error::Rejected(Reject::Compacted)) => {}
                merge => return merge.map(|merge| Self(Stage::Keys(Box::new(merge)))),
            }
        }
        Err(Error::Overtaken)
    }

    /// The next rows, if any, and the rest of the download; `None` once the snapshot is complete. It consumes the
    /// download, so that a caller cannot reach the end after an error.
    ///
    /// # Errors
    /// No holder of some partition responds. [`Reject::Compacted`] if a pin was lost after a compaction.
    pub async fn next<H: SnapshotHost>(self, host: &H) -> Result<Option<(Rows, Self)>, Error<H::Error>> {
        let (rows, stage) = match self.0 {
            Stage::Keys(mut merge) if !merge.is_complete() => (merge.next(host).await?, Stage::Keys(merge)),
            Stage::Keys(merge) => {
                let metadata = host.run(move || merge.finish()).await.map_err(Error::Host)?.map_err(Error::Fault)?;
                (Rows::new(), Stage::Metadata(metadata))
            }
            Stage::Metadata(metadata) => {
                let page_bytes = host.page_bytes();
                host.run(move || metadata.next(page_bytes)).await.map_err(Error::Host)?.map_err(Error::Fault)?
            }
            Stage::Complete => return Ok(None),
        };
        Ok(Some((rows, Self(stage))))
    }
}

/// The rows after the keys and their attachments.
struct Metadata {
    view: Box<dyn View>,
    /// The key of the last row yielded.
    after: Bytes,
}

impl Metadata {
    fn next(self, page_bytes: usize) -> Result<(Rows, Stage), Fault> {
        let Page { rows, is_last } = Page::read(&*self.view, self.after, page_bytes)?;
        let after = rows.last().filter(|_| !is_last).map(|(key, _)| key.clone());
        Ok((rows, after.map_or(Stage::Complete, |after| Stage::Metadata(Self { view: self.view, after }))))
    }
}

/// The position in the rows of some partitions, which one holder has pinned.
struct Cursor {
    holder: Target,
    partitions: Vec<GroupId>,
    /// A routing in which they are live.
    routing: Arc<Routing>,
    /// The key of the last row received.
    after: Bytes,
    renew_at: Instant,
}

/// The merge of the keys and attachments of all partitions.
struct Merge {
    id: u64,
    revision: Revision,
    founded: Partitioning,
    window: u64,
    cluster: Box<dyn View>,
    cursors: Vec<Cursor>,
    /// The rows that were received and not yet yielded.
    received: BTreeMap<Bytes, Bytes>,
    /// The last row key of each large page among them, and its memory.
    reserved: Vec<(Bytes, PageMemory)>,
    /// The size that each holder's next page should have.
    wanted_bytes: BTreeMap<Target, usize>,
    summary: KeySummary,
    /// Whether a cursor has moved to other partitions, so that two may receive the same row.
    may_overlap: bool,
}

impl Merge {
    async fn open<H: SnapshotHost>(
        host: &H,
        id: u64,
        founded: &Partitioning,
        window: u64,
    ) -> Result<Self, Error<H::Error>> {
        assert!(host.page_bytes() > 0, "empty pages would never reach the end of a snapshot");
        let revision = host.read_barrier(Vec::new()).await.map_err(Error::Host)?.max(State::FRESH.revision);
        // The leases of the snapshot's keys were granted earlier, in group 0.
        host.catch_up().await.map_err(Error::Host)?;
        let cluster = host.view(GroupId::META).map_err(Error::Host)?;
        // Only alarms precede the keys.
        let alarms = cluster.scan(Bound::Unbounded, Bound::Excluded(Bytes::from_static(&[CURRENT_ROWS])));
        let received = alarms.collect::<Result<_, _>>().map_err(Error::Fault)?;
        let routing = Arc::new(backup::routing(&*cluster, founded).map_err(Error::Fault)?);
        let mut merge = Self {
            id,
            revision,
            founded: founded.clone(),
            window,
            cluster,
            cursors: Vec::new(),
            received,
            reserved: Vec::new(),
            wanted_bytes: BTreeMap::new(),
            summary: KeySummary::default(),
            may_overlap: false,
        };
        let size = PageSize::usual(host, host.page_bytes());
        merge.fetch(host, None, (routing.partitions(), routing), Bytes::new(), size).await?;
        Ok(merge)
    }

    fn is_complete(&self) -> bool {
        self.cursors.is_empty() && self.received.is_empty()
    }

    /// Returns rows that all cursors have reached, or if there are none, advances the cursor that holds the merge
    /// back. They fill at most a usual page, because no pin is renewed while a slow client receives them.
    async fn next<H: SnapshotHost>(&mut self, host: &H) -> Result<Rows, Error<H::Error>> {
        let now = host.now();
        let due: Vec<_> = self.cursors.extract_if(.., |cursor| cursor.renew_at <= now).collect();
        for Cursor { holder, partitions, routing, after, .. } in due {
            self.fetch(host, Some(holder), (partitions, routing), after, PageSize::usual(host, 0)).await?;
        }
        let mut rows = Rows::new();
        let slowest = (0..self.cursors.len()).min_by_key(|index| &self.cursors[*index].after);
        let mut bytes = 0;
        while let Some(row) = self.received.first_entry()
            && slowest.is_none_or(|index| *row.key() <= self.cursors[index].after)
        {
            if bytes >= host.page_bytes() {
                break;
            }
            bytes += row.key().len() + row.get().len();
            self.summary.take(row.key(), row.get()).map_err(Error::Fault)?;
            rows.push(row.remove_entry());
        }
        // They share the buffers of their pages, which stay reserved until the caller has sent them.
        if !rows.is_empty() {
            return Ok(rows);
        }
        self.reserved.retain(|(last, _)| self.received.contains_key(last));
        if let Some(index) = slowest {
            let Cursor { holder, partitions, routing, after, .. } = self.cursors.swap_remove(index);
            let wanted_bytes = self.wanted_bytes.get(&holder).copied().unwrap_or(0);
            let size = PageSize::reserve(host, host.page_bytes(), wanted_bytes, self.cursors.len());
            self.fetch(host, Some(holder), (partitions, routing), after, size).await?;
        }
        Ok(rows)
    }

    fn finish(self) -> Result<Metadata, Fault> {
        let view = backup::metadata(self.cluster, self.summary, self.revision, &self.founded, self.window)?;
        // Leases are the first rows after the attachments.
        Ok(Metadata { view, after: Bytes::from_static(&[LEASE_ROWS]) })
    }

    /// Requests the rows after `after` of the `missing` partitions, and adds a cursor for each holder that has more.
    /// The member that has `pinned` them is tried first, even if it no longer leads them.
    async fn fetch<H: SnapshotHost>(
        &mut self,
        host: &H,
        mut pinned: Option<Target>,
        (mut missing, mut routing): (Vec<GroupId>, Arc<Routing>),
        after: Bytes,
        size: PageSize,
    ) -> Result<(), Error<H::Error>> {
        let request = Request { download: self.id, revision: self.revision, after, page_bytes: size.bytes };
        let mut wait = MoveWait::default();
        loop {
            match self.fetch_from_holders(host, pinned.take(), (&mut missing, &routing), &request, &size).await {
                Err(Error::Rejected(Reject::Moved)) => {}
                result => return result,
            }
            host.pause(wait.next_pause().ok_or(Error::Rejected(Reject::Moved))?).await;
            let cluster = host.view(GroupId::META).map_err(Error::Host)?;
            let current = backup::routing(&*cluster, &self.founded).map_err(Error::Fault)?;
            self.may_overlap |= current.epoch() != routing.epoch();
            (missing, routing) = (current.successors(&routing, &missing), Arc::new(current));
        }
    }

    /// Removes each partition from `missing` once its page has arrived.
    async fn fetch_from_holders<H: SnapshotHost>(
        &mut self,
        host: &H,
        mut pinned: Option<Target>,
        (missing, routing): (&mut Vec<GroupId>, &Arc<Routing>),
        request: &Request,
        size: &PageSize,
    ) -> Result<(), Error<H::Error>> {
        let mut retry = Retry::new(host, Service::Snapshot);
        while !missing.is_empty() {
            let targets = match pinned.take() {
                Some(holder) => BTreeMap::from([(holder, missing.clone())]),
                None => retry.assign(host, missing).await?,
            };
            let mut attempts = Vec::new();
            for (holder, partitions) in &targets {
                attempts.push(attempt(host, *holder, partitions, request));
            }
            let (renew_at, results) = (host.now() + RENEWAL_INTERVAL, join_all(attempts).await);
            for ((holder, partitions), result) in targets.into_iter().zip(results) {
                match result {
                    Ok(page) => {
                        missing.retain(|partition| !partitions.contains(partition));
                        if let Some((last, _)) = page.rows.last() {
                            self.reserved.extend(size.memory.clone().map(|memory| (last.clone(), memory)));
                            let bytes = page.rows.iter().map(|(key, value)| key.len() + value.len()).sum();
                            self.wanted_bytes.insert(holder, size.next_bytes_max(host, bytes));
                        }
                        let (routing, after) = (Arc::clone(routing), request.after.clone());
                        let cursor = Cursor { holder, partitions, routing, after, renew_at };
                        self.receive(cursor, page, request.page_bytes)?;
                    }
                    Err(Error::Call(error)) => retry.failed(holder.member(host), error)?,
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    fn receive<E>(&mut self, mut cursor: Cursor, page: Page, page_bytes: usize) -> Result<(), Error<E>> {
        if page.rows.is_empty() && !page.is_last && page_bytes > 0 {
            return Err(Error::Mismatched("number of rows"));
        }
        for (key, value) in page.rows {
            let known = self.received.insert(key.clone(), value.clone());
            if !SavedKeys::is_own(&key)
                || key <= cursor.after
                || known.is_some_and(|it| !self.may_overlap || it != value)
            {
                return Err(Error::Mismatched("row keys"));
            }
            cursor.after = key;
        }
        if !page.is_last {
            self.cursors.push(cursor);
        }
        Ok(())
    }
}

async fn attempt<H: SnapshotHost>(
    host: &H,
    holder: Target,
    partitions: &[GroupId],
    request: &Request,
) -> Result<Page, Error<H::Error>> {
    match holder {
        Target::Local => {
            holder::respond(host, partitions, request).await.map_err(|error| error.of_local(host, partitions))
        }
        Target::Remote(node) => {
            let call = Call { service: Service::Snapshot, partitions: partitions.to_vec(), body: request.encode() };
            Page::decode(remote::call(host, node, &call).await?).map_err(Error::Malformed)
        }
    }
}
