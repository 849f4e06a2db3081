//! A watch that knows how far it is complete, so that its owner can resume it on another [`Session`].
//!
//! Invariant: [`Update::complete`] never passes an undelivered event.

use api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use api::mvccpb::Event;
use tonic::Status;

use super::server_error::watch_rejection;
use super::{Session, WatchStream};

/// An open watch. Large responses arrive in fragments, and the server sends no faster than they are taken.
pub struct Follow {
    stream: WatchStream,
    position: Position,
}

/// Derives the complete revision from the responses.
#[derive(Debug)]
pub struct Position {
    /// The revision of the last event, or the start of the watch.
    seen: i64,
    is_dense: bool,
    complete: i64,
}

/// The contents of one response.
#[derive(Debug, PartialEq)]
pub struct Update {
    /// The events. Those of the last revision may continue in the next update.
    pub events: Vec<Event>,
    /// All events up to this revision have been delivered.
    pub complete: i64,
}

/// Why a watch has ended.
#[derive(Debug)]
pub enum Ended {
    /// The stream failed, or the server rejected the watch.
    Failed(Status),
    /// The server closed the stream.
    Closed,
    /// The server no longer has the changes after this revision, up to which the watch is complete.
    Compacted(i64),
    /// The server canceled the watch after its creation, with this reason.
    Canceled(String),
}

impl Follow {
    /// Requests the watch. The first update confirms its creation, and has no events.
    pub async fn open(
        session: &Session,
        create: WatchCreateRequest,
        position: Position,
        receive_bytes_max: usize,
    ) -> Result<Self, Status> {
        let create = WatchCreateRequest { fragment: true, ..create };
        Ok(Self { stream: session.watch(vec![create], 1, receive_bytes_max).await?, position })
    }

    /// Waits for the next response. Cancel-safe.
    pub async fn next(&mut self) -> Result<Update, Ended> {
        let response = self.stream.responses.message().await.map_err(Ended::Failed)?.ok_or(Ended::Closed)?;
        if response.compact_revision > 0 {
            return Err(Ended::Compacted(self.position.complete));
        }
        if response.canceled {
            return Err(watch_rejection(&response).map_or(Ended::Canceled(response.cancel_reason), Ended::Failed));
        }
        let omitted = |revision| Ended::Failed(Status::unavailable(format!("the watch omitted revision {revision}")));
        self.position.take(response).map_err(omitted)
    }

    /// Requests a progress notification, unless the revisions are dense.
    pub fn request_progress(&self) {
        if !self.position.is_dense {
            self.stream.request_progress();
        }
    }
}

impl Position {
    /// The position after a revision. `is_dense` means that every revision has an event: a gap then ends the watch, and
    /// progress notifications are ignored.
    pub const fn new(after: i64, is_dense: bool) -> Self {
        Self { seen: after, is_dense, complete: after }
    }

    /// Fails with the first missing revision if the revisions should be dense and are not.
    fn take(&mut self, response: WatchResponse) -> Result<Update, i64> {
        for revision in response.events.iter().map(revision_of) {
            if self.is_dense && revision > self.seen.saturating_add(1) {
                return Err(self.seen + 1);
            }
            self.seen = self.seen.max(revision);
        }
        if !(self.is_dense && response.events.is_empty()) {
            self.complete = self.complete.max(complete_revision(&response));
        }
        Ok(Update { events: response.events, complete: self.complete })
    }
}

/// The revision up to which a watch has delivered all events, with this response. Only in a progress notification is
/// that the header's.
pub fn complete_revision(response: &WatchResponse) -> i64 {
    match response.events.last() {
        // The last revision of a fragment may continue in the next one.
        Some(last) => revision_of(last).saturating_sub(response.fragment.into()),
        None => response.header.filter(|_| !response.created).map_or(0, |header| header.revision),
    }
}

/// The revision of an event.
pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |pair| pair.mod_revision)
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::ResponseHeader;
    use api::mvccpb::KeyValue;

    use super::*;

    /// The complete revision after each response, for a watch from revision 10 of a store at revision 50.
    fn check(is_dense: bool, responses: &[(&[i64], bool)]) -> Result<Vec<i64>, i64> {
        let mut position = Position::new(10, is_dense);
        let header = Some(ResponseHeader { revision: 50, ..Default::default() });
        assert_eq!(position.take(WatchResponse { header, created: true, ..Default::default() })?.complete, 10);
        let event = |&mod_revision: &i64| Event {
            kv: Some(KeyValue { mod_revision, ..Default::default() }),
            ..Default::default()
        };
        let updates = responses.iter().map(|&(revisions, fragment)| {
            let events = revisions.iter().map(event).collect();
            position.take(WatchResponse { header, events, fragment, ..Default::default() })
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

    #[test]
    fn only_whole_revisions_and_progress_notifications_are_complete() {
        let header = Some(ResponseHeader { revision: 20, ..Default::default() });
        let progress = WatchResponse { header, ..Default::default() };
        let event = Event { kv: Some(KeyValue { mod_revision: 9, ..Default::default() }), ..Default::default() };
        let events = WatchResponse { events: vec![event], ..progress.clone() };
        let fragment = WatchResponse { fragment: true, ..events.clone() };
        let created = WatchResponse { created: true, ..progress.clone() };
        assert_eq!([progress, events, fragment, created].map(|response| complete_revision(&response)), [20, 9, 8, 0]);
    }
}
