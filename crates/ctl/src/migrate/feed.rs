//! A watch of all keys of a store, and how far it is known to be complete.
//!
//! Invariant: [`Update::complete`] never passes an undelivered event. Before etcd 3.4.31 and 3.5.13 a progress
//! notification may overtake events, so none is requested from 3.4 or 3.5. Those releases do not need any, because each
//! of their revisions has an event. Sinew's revisions may have gaps, which only progress notifications close.

use std::rc::Rc;
use std::time::Duration;

use api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use api::mvccpb::Event;
use connect::client::WatchStream;
use tokio::time::timeout;
use tonic::Status;

use crate::store::{ALL_KEYS, Error, Link, Store};
use crate::watch::resume::rejection;

/// The first version whose progress notifications are reliable in every release. Sinew reports a later one.
const RELIABLE_PROGRESS_VERSION: (u32, u32) = (3, 6);
/// Progress is requested after this time without a response.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// An open watch. Large responses arrive in fragments, and the server sends no faster than they are taken.
pub(super) struct Feed<'a> {
    store: &'a Store,
    link: Rc<Link>,
    stream: WatchStream,
    tracker: Tracker,
}

/// The contents of one response.
#[derive(Debug, PartialEq)]
pub(super) struct Update {
    pub(super) events: Vec<Event>,
    /// All events up to this revision have been delivered.
    pub(super) complete: i64,
}

/// Derives the complete revision from the responses.
#[derive(Debug)]
struct Tracker {
    /// The revision of the last event, or the start of the watch.
    seen: i64,
    /// Whether every revision has an event, and progress notifications are ignored.
    is_dense: bool,
    complete: i64,
}

impl<'a> Feed<'a> {
    /// Watches from the revision `after` on, inclusive. A compaction at exactly the first revision of a watch makes
    /// etcd omit that revision's deletes, so the events of `after` may be incomplete, but later ones are not.
    pub(super) async fn open(store: &'a Store, after: i64, prev_kv: bool) -> Result<Self, Error> {
        let create = WatchCreateRequest {
            key: ALL_KEYS,
            range_end: ALL_KEYS,
            start_revision: after,
            fragment: true,
            prev_kv,
            ..WatchCreateRequest::default()
        };
        let open = store.with_link(async |link| {
            let is_dense = link.version().await? < RELIABLE_PROGRESS_VERSION;
            // etcd does not fragment a response that is ready before it has confirmed the watch.
            let stream = link.in_time(link.session.watch(vec![create.clone()], 1, usize::MAX)).await?;
            let tracker = Tracker { seen: after, is_dense, complete: after };
            let mut feed = Self { store, link: Rc::clone(link), stream, tracker };
            let created = link.in_time(feed.stream.responses.message()).await;
            feed.accept(created)?;
            feed.request_progress();
            Ok(feed)
        });
        open.await
    }

    /// Waits for the next response. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Update, Error> {
        let response = loop {
            match timeout(PROGRESS_INTERVAL, self.stream.responses.message()).await {
                Ok(response) => break response.map_err(|status| self.link.error(status)),
                Err(_) => self.request_progress(),
            }
        };
        let update = self.accept(response);
        self.store.release_if_failed(&self.link, update)
    }

    /// Requests a progress notification, if the server's are reliable.
    pub(super) fn request_progress(&self) {
        if !self.tracker.is_dense {
            self.stream.request_progress();
        }
    }

    fn accept(&mut self, response: Result<Option<WatchResponse>, Error>) -> Result<Update, Error> {
        let lost = |reason: String| self.link.error(Status::unavailable(reason));
        let response = response?.ok_or_else(|| lost("the watch ended".to_owned()))?;
        if response.compact_revision > 0 {
            return Err(compacted(self.store, self.tracker.complete));
        }
        if response.canceled {
            let canceled = || lost(format!("the watch was canceled: {}", response.cancel_reason));
            return Err(rejection(&response).map_or_else(canceled, |status| self.link.error(status)));
        }
        self.tracker.take(response).map_err(|missing| lost(format!("the watch omitted revision {missing}")))
    }
}

/// The error if `store` no longer has the changes after `revision`.
pub(super) fn compacted(store: &Store, revision: i64) -> Error {
    Error::fatal(format!(
        "{} has compacted its history beyond revision {revision}, so the changes since then cannot be read. Restore \
         the target from a newer snapshot, and make the source retain its history until `sinew migrate` has caught up \
         (--auto-compaction-retention; in Kubernetes, the API server's --etcd-compaction-interval)",
        store.name()
    ))
}

impl Tracker {
    /// Fails with the first missing revision if the revisions should be dense and are not.
    fn take(&mut self, response: WatchResponse) -> Result<Update, i64> {
        for revision in response.events.iter().map(revision_of) {
            if self.is_dense && revision > self.seen + 1 {
                return Err(self.seen + 1);
            }
            self.seen = self.seen.max(revision);
        }
        let complete = match response.events.last() {
            // The last revision of a fragment may continue in the next one.
            Some(last) => revision_of(last) - i64::from(response.fragment),
            None if self.is_dense || response.created => 0,
            None => response.header.map_or(0, |header| header.revision),
        };
        self.complete = self.complete.max(complete);
        Ok(Update { events: response.events, complete: self.complete })
    }
}

/// The revision of an event.
pub(super) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::ResponseHeader;
    use api::mvccpb::KeyValue;

    use super::*;

    /// The complete revision after each response, for a watch from revision 10 of a store at revision 50.
    fn check(is_dense: bool, responses: &[(&[i64], bool)]) -> Result<Vec<i64>, i64> {
        let mut tracker = Tracker { seen: 10, is_dense, complete: 10 };
        let header = Some(ResponseHeader { revision: 50, ..Default::default() });
        assert_eq!(tracker.take(WatchResponse { header, created: true, ..Default::default() })?.complete, 10);
        let event = |&mod_revision: &i64| Event {
            kv: Some(KeyValue { mod_revision, ..Default::default() }),
            ..Default::default()
        };
        let updates = responses.iter().map(|&(revisions, fragment)| {
            let events = revisions.iter().map(event).collect();
            tracker.take(WatchResponse { header, events, fragment, ..Default::default() })
        });
        updates.map(|update| update.map(|update| update.complete)).collect()
    }

    #[test]
    fn a_revision_is_complete_only_after_its_last_fragment() {
        let responses = [(&[10][..], true), (&[10, 11, 12], true), (&[12], true), (&[12, 13], false)];
        assert_eq!(check(true, &responses), Ok(vec![10, 11, 11, 13]));
    }

    #[test]
    fn progress_closes_gaps_only_where_it_is_reliable() {
        assert_eq!(check(false, &[(&[14, 20], false), (&[], false)]), Ok(vec![20, 50]));
        assert_eq!(check(true, &[(&[11], false), (&[], false)]), Ok(vec![11, 11]));
    }

    #[test]
    fn a_revision_that_etcd_omits_is_detected() {
        assert_eq!(check(true, &[(&[11], false), (&[13], false)]), Err(12));
        assert_eq!(check(true, &[(&[12], false)]), Err(11));
        assert_eq!(check(true, &[(&[11, 11, 12], false)]), Ok(vec![12]));
    }
}
