//! A watch of all keys of a store, and how far it is known to be complete.
//!
//! Before etcd 3.4.31 and 3.5.13 a progress notification may overtake events, so none is requested from 3.4 or 3.5.
//! Those releases do not need any, because each of their revisions has an event. Sinew's revisions may have gaps, which
//! only progress notifications close.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::WatchCreateRequest;
use api::mvccpb::event::EventType;
use api::mvccpb::{Event, KeyValue};
use base::{LeaseId, Revision};
use connect::follow::{Ended, Follow, Position, Update};
use futures_util::FutureExt as _;
use mvcc::ImportEvent;
use tokio::time::timeout;
use tonic::Status;

use super::{ALL_KEYS, Error, Link, Store};

/// The first version whose progress notifications are reliable in every release. Sinew reports a later one.
const RELIABLE_PROGRESS_VERSION: (u32, u32) = (3, 6);
/// Progress is requested after this time without a response.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// An open watch at one member.
pub(crate) struct Feed<'a> {
    store: &'a Store,
    link: Arc<Link>,
    follow: Follow,
}

impl<'a> Feed<'a> {
    /// Watches from the revision `after` on, inclusive. A compaction at exactly the first revision of a watch makes
    /// etcd omit that revision's deletes, so the events of `after` may be incomplete, but later ones are not.
    pub(crate) async fn open(store: &'a Store, after: i64) -> Result<Self, Error> {
        let create = WatchCreateRequest {
            key: ALL_KEYS,
            range_end: ALL_KEYS,
            start_revision: after,
            ..WatchCreateRequest::default()
        };
        let open = store.with_link(async |link| {
            let position = Position::new(after, link.version().await? < RELIABLE_PROGRESS_VERSION);
            // etcd does not fragment a response that is ready before it has confirmed the watch.
            let follow = link.in_time(Follow::open(&link.session, create.clone(), position, usize::MAX)).await?;
            let mut feed = Self { store, link: Arc::clone(link), follow };
            let created = link.in_time(feed.follow.next().map(Ok)).await?;
            created.map_err(|ended| feed.error(ended))?;
            feed.request_progress();
            Ok(feed)
        });
        open.await
    }

    /// Waits for the next response. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Update, Error> {
        loop {
            match timeout(PROGRESS_INTERVAL, self.follow.next()).await {
                Ok(update) => {
                    return self.store.release_if_failed(&self.link, update.map_err(|ended| self.error(ended)));
                }
                Err(_) => self.request_progress(),
            }
        }
    }

    /// Requests a progress notification, if the server's are reliable.
    pub(crate) fn request_progress(&self) {
        self.follow.request_progress();
    }

    fn error(&self, ended: Ended) -> Error {
        self.link.error(match ended {
            Ended::Compacted(complete) => return compacted(self.store, complete),
            Ended::Failed(status) => status,
            Ended::Closed => Status::unavailable("the watch ended"),
            Ended::Canceled(reason) => Status::unavailable(format!("the watch was canceled: {reason}")),
        })
    }
}

/// The error if `store` no longer has the changes after `revision`.
pub(crate) fn compacted(store: &Store, revision: i64) -> Error {
    Error::Compacted(format!(
        "{} has compacted its history beyond revision {revision}, so the changes since then cannot be read. Restore \
         the target from a newer snapshot, or catch up with --from ARCHIVE. Make the source retain its history until \
         `sinew migrate` has caught up (--auto-compaction-retention; in Kubernetes, the API server's \
         --etcd-compaction-interval)",
        store.name()
    ))
}

/// An event of a watch as one of an import.
pub(crate) fn from_wire(event: Event) -> ImportEvent {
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

/// The reverse of [`from_wire`].
pub(crate) fn to_wire(event: ImportEvent) -> Event {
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
