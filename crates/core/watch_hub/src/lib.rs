//! Watches: turns applied changes into responses for many watchers, without IO.
//!
//! Invariant: a slow client uses no more memory than a fast one. A watcher is a cursor; the events it has not been sent
//! are in the shared log of recent changes, or in history on the disk, never in a queue of its own.
//!
//! ```text
//!              applied ──► Recent: the last changes, shared, bounded
//!                 │ match by key (SpanIndex)
//!   Current: revisions in Recent that concern it ──┐
//!      ▲                │ too slow                 ├──► next() ──► one response, when the client is ready
//!      │ caught up      ▼                          │
//!   Behind: a cursor, reads Recent from there on ──┘
//!      ▲                │ not in Recent any more
//!      └── page ──── Reading: the host reads a page of history
//! ```
//!
//! The host calls [`Hub::applied`] with what its state machine applied, [`Hub::next`] when a stream's client can
//! receive, and [`Hub::page`] with history that `next` asked for. [`Hub::take_woken`] names the streams for which
//! `next` has something new. Several hubs may share the changes of one group, each with streams of its own. Where there
//! are several partitions the hub also queries the cluster; see `partitions`. A host that fetches changes from
//! other members learns which keys to fetch from [`Hub::take_interests`]. When a partition is split, its watches
//! continue on the targets; see `splits`.
//!
//! - `hub`: creates and cancels watches, limits them per stream, and decides which have fallen behind.
//! - `watcher`: the keys, filters and cursor of one watch. `index`: finds the watches of a key.
//! - `catch_up`: what a stream sends next. `progress`: progress notifications.
//! - `merge`: the order of events across partitions. `held_steps`: changes that a standby must not show yet.

mod catch_up;
mod feed;
mod held_steps;
mod hub;
mod index;
mod interests;
mod merge;
mod partitions;
mod progress;
mod queries;
mod recent;
mod splits;
mod steps;
mod stream;
mod watcher;

use std::time::Duration;

use base::Revision;
use bytes::Bytes;
use mvcc::{Event, EventBudget, EventCache, EventPage, EventQuery, Joined, ReadError, Reject, Span, View};

pub use feed::Source;
pub use held_steps::HeldSteps;
pub use hub::{Counts, Hub};
pub use queries::Query;
pub use splits::{KeyMap, sealed_step_end};
pub use steps::{Step, StepQueue};

/// One client's stream of watches, numbered by the host and never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// A watcher in its hub; never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WatcherId(pub(crate) u64);

/// How a hub behaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Config {
    /// Time between two progress responses to a watcher that asked for them and sees no events.
    pub progress_interval: Duration,
    /// Watchers of one stream.
    pub watchers_per_stream_max: usize,
    /// Bytes of recent changes kept in memory.
    pub recent_bytes_max: usize,
    /// Revisions that may wait for one watcher before it is put behind.
    pub pending_max: usize,
    /// How much one response of several revisions, and one page of history, may hold.
    pub budget: EventBudget,
    /// Spreads progress responses in time.
    pub seed: u64,
}

/// A request to create a watch, as in the wire protocol.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Create {
    /// The watch's id on its stream; 0 lets the hub choose.
    pub id: i64,
    /// First key; empty is the smallest key.
    pub key: Bytes,
    /// End of the range, in the protocol's special forms.
    pub range_end: Bytes,
    /// First revision of interest; 0 is from now on.
    pub start: Revision,
    /// Leave out puts.
    pub skip_puts: bool,
    /// Leave out deletes.
    pub skip_deletes: bool,
    /// Events include the previous pair.
    pub prev_kv: bool,
    /// Send progress messages when there are no events.
    pub progress_notify: bool,
    /// A large response may be split.
    pub fragment: bool,
}

/// Why a watch was not created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    /// The start revision is negative.
    NegativeStart,
    /// The stream already has a watch with this id.
    DuplicateId,
    /// The range is empty.
    EmptyRange,
    /// No key can be that long.
    KeyTooLong,
    /// The stream has as many watches as it may have.
    TooManyOnStream,
    /// The node has as many watches as it may have.
    TooManyOnNode,
}

/// One message to a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Response {
    /// The watch's id on its stream; -1 for all watches, or none.
    pub id: i64,
    /// Revision for the header.
    pub revision: Revision,
    /// The message proper.
    pub kind: ResponseKind,
}

/// The content of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResponseKind {
    /// The watch is established; the first message of each watch.
    Created,
    /// The watch was refused.
    Refused(Refused),
    /// The client ended the watch.
    Cancelled,
    /// The client may not see these keys any more: the watch has ended.
    Forbidden,
    /// The watch has ended, because it needed history below this compaction floor.
    Compacted(Revision),
    /// What happened: whole revisions, in order.
    Events {
        /// Never empty.
        events: Vec<Event>,
        /// Whether the message may be split.
        fragment: bool,
    },
    /// Everything up to the header's revision has been sent.
    Progress,
}

/// The number in a message that is about no watch, or about all.
pub const NO_WATCH: i64 = -1;

/// The revision in the last message of a watch that lost its history: etcd leaves it empty.
pub(crate) const NO_REVISION: Revision = Revision(0);

/// What a stream does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Send this.
    Response(Response),
    /// Read this page of history and pass it to [`Hub::page`]. A stream has one such read at a time. Call `next` again
    /// at once, since other watches may have events.
    Read(PageRead),
    /// There is more to send, but other streams should have their turn: ask again soon.
    Yield,
    /// Nothing, until the stream is woken.
    Wait,
}

/// A change of the keys that a hub needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Interest {
    /// A watch needs these keys. The host must call [`Hub::supplied_after`] before it uses the hub in any other way.
    Added {
        /// The watch.
        watcher: WatcherId,
        /// The partitions of its keys.
        source: Source,
        /// Its keys.
        span: Span,
        /// The revision at which it was created, or 0 if it replaces a watch that was rerouted.
        created_at: Revision,
    },
    /// A watch has ended.
    Removed(WatcherId),
}

/// A page of history to be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRead {
    /// The watcher that needs it.
    pub watcher: WatcherId,
    /// The source of its keys.
    pub source: Source,
    /// The last revision that the watcher needs from history. The revision oracle has reached it, and unless the hub
    /// reports [`Interest`]s, the local replicas of the source are complete up to it.
    pub until: Revision,
    /// The revisions and keys to read.
    pub query: EventQuery,
    /// The size of the page.
    pub budget: EventBudget,
    /// What the previous page has [withheld](EventPage::withheld_bytes). The host must reserve this much memory before
    /// it reads, or report the page as [too large](Self::too_large).
    pub reserved_bytes: Option<usize>,
}

impl PageRead {
    /// The values that one revision of the page may delete.
    #[must_use]
    pub fn deleted_bytes_max(&self) -> usize {
        self.reserved_bytes.unwrap_or(unreserved_bytes_max(self.budget))
    }

    /// The floor to report if the deleted values fit no response. As after a compaction, the client must list again.
    #[must_use]
    pub const fn too_large(&self) -> Revision {
        Revision(self.query.from.0 + 1)
    }

    /// A page that covers no revision, for a source that is being split, blocked or unavailable. The hub requests the
    /// page again after a backoff, from the source that the watch has by then.
    #[must_use]
    pub const fn postponed(&self) -> EventPage {
        EventPage::empty(self.query.from, self.until)
    }

    /// Reads the page from the stores of its source, or finds the floor below which the history is compacted. The page
    /// is [postponed](Self::postponed) if one of them is sealed.
    ///
    /// # Errors
    /// A store cannot be read, or the hub requested an invalid page, which is a bug.
    pub fn read_joined(
        &self,
        stores: Vec<Box<dyn View>>,
        cache: &EventCache,
    ) -> Result<Result<EventPage, Revision>, ReadError> {
        if let ([only], Source::Partition(_)) = (&stores[..], &self.source) {
            return self.read(&**only, cache);
        }
        let mut compacted = Revision(0);
        for store in &stores {
            let state = mvcc::state(&**store)?;
            if state.is_sealed() {
                return Ok(Ok(self.postponed()));
            }
            compacted = compacted.max(state.compacted);
        }
        if self.query.from < compacted {
            return Ok(Err(compacted));
        }
        self.read(&Joined::new(stores, self.until)?, cache)
    }

    /// Reads the page, or finds the floor below which the history is compacted.
    fn read(&self, view: &dyn View, cache: &EventCache) -> Result<Result<EventPage, Revision>, ReadError> {
        let partitions = self.source.partitions().unwrap_or_default();
        match cache.events(partitions, view, &self.query, self.budget, self.deleted_bytes_max()) {
            Err(ReadError::Reject(Reject::Compacted)) => Ok(Err(mvcc::state(view)?.compacted)),
            Err(ReadError::Reject(Reject::TooMuchToRead)) => {
                let bytes = cache.deleted_bytes(partitions, view, &self.query)?;
                Ok(Ok(EventPage { withheld_bytes: Some(bytes), ..self.postponed() }))
            }
            Err(ReadError::Reject(Reject::Moved)) => Ok(Ok(self.postponed())),
            page => page.map(Ok),
        }
    }
}

/// The deleted values of one revision that a watch may receive without a reservation: 1 MiB in a server.
const fn unreserved_bytes_max(page: EventBudget) -> usize {
    page.bytes_max.saturating_mul(8)
}
