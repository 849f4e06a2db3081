//! The watches of one client stream, of which some are served from the copy and others by the upstream. Pure.
//!
//! Each watch has a *number* that is never reused, under which the hub or the upstream knows it. Responses are
//! translated back to the client's ids.
//!
//! Invariant: creations and cancellations are confirmed in the order of their requests, and a progress notification
//! covers only watches of the side that sent it.

use std::collections::{BTreeMap, VecDeque};

use api::etcdserverpb as pb;
use watch_hub::NO_WATCH;

/// Creations that may await their confirmation.
const UNCONFIRMED_MAX: usize = 128;

/// Who serves a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Local,
    Upstream,
}

/// The watches of a stream, and the responses that are ready for its client.
#[derive(Debug, Default)]
pub(crate) struct WatchTable {
    /// The id of each watch by its number, for each side.
    ids: [BTreeMap<i64, i64>; 2],
    /// The side and the number of each watch by its id.
    numbers: BTreeMap<i64, (Side, i64)>,
    /// The numbers of the watches whose creation is unconfirmed, oldest first. They are all on one side.
    unconfirmed: VecDeque<i64>,
    last_number: i64,
    next_id: i64,
    is_within_fragments: bool,
    pub(crate) ready: VecDeque<pb::WatchResponse>,
}

impl WatchTable {
    /// Whether `side` serves any watch.
    pub(crate) fn uses(&self, side: Side) -> bool {
        !self.ids[side as usize].is_empty()
    }

    /// Whether every request so far has its response, so that one from the edge itself may follow.
    pub(crate) fn is_settled(&self) -> bool {
        self.unconfirmed.is_empty()
    }

    /// Whether the last response was a fragment, so that only its continuation may follow. Clients reassemble
    /// fragments per stream.
    pub(crate) const fn is_within_fragments(&self) -> bool {
        self.is_within_fragments
    }

    /// Whether the client has a watch with this id. 0 requests a free one.
    pub(crate) fn is_taken(&self, id: i64) -> bool {
        id != 0 && self.numbers.contains_key(&id)
    }

    /// Whether a creation on `side` would be confirmed in order.
    pub(crate) fn may_add(&self, side: Side) -> bool {
        let is_same_side = |number| self.ids[side as usize].contains_key(number);
        self.unconfirmed.len() < UNCONFIRMED_MAX && self.unconfirmed.front().is_none_or(is_same_side)
    }

    /// Adds a watch whose id is not taken, and returns its number.
    pub(crate) fn add(&mut self, requested_id: i64, side: Side) -> i64 {
        let id = if requested_id == 0 { self.free_id() } else { requested_id };
        self.last_number += 1;
        self.ids[side as usize].insert(self.last_number, id);
        self.numbers.insert(id, (side, self.last_number));
        self.unconfirmed.push_back(self.last_number);
        self.last_number
    }

    /// Confirms the cancellation of a watch, and returns its side and number. Its later responses are dropped. An
    /// unknown id gets no response, as in etcd.
    pub(crate) fn cancel(&mut self, id: i64, header: pb::ResponseHeader) -> Option<(Side, i64)> {
        let (side, number) = *self.numbers.get(&id)?;
        self.remove(side, number);
        self.ready.push_back(pb::WatchResponse {
            header: Some(header),
            watch_id: id,
            canceled: true,
            ..Default::default()
        });
        Some((side, number))
    }

    /// Ends all local watches with the response `last`.
    pub(crate) fn end_local(&mut self, header: pb::ResponseHeader, last: &pb::WatchResponse) {
        for number in self.ids[Side::Local as usize].keys().copied().collect::<Vec<_>>() {
            self.end(number, header, last.clone());
        }
    }

    /// Ends one local watch with the response `last`, after confirming its creation.
    pub(crate) fn end(&mut self, number: i64, header: pb::ResponseHeader, last: pb::WatchResponse) {
        if self.unconfirmed.front() == Some(&number) {
            let created =
                pb::WatchResponse { header: Some(header), watch_id: number, created: true, ..Default::default() };
            self.on_response(Side::Local, created);
        }
        self.on_response(Side::Local, pb::WatchResponse { watch_id: number, ..last });
    }

    /// Translates a response of one side.
    pub(crate) fn on_response(&mut self, side: Side, response: pb::WatchResponse) {
        let ids = &self.ids[side as usize];
        let confirmed = self.unconfirmed.pop_front_if(|number| response.created && ids.contains_key(number));
        if response.watch_id != NO_WATCH {
            let Some(&watch_id) = ids.get(&response.watch_id) else { return };
            if response.canceled {
                self.remove(side, response.watch_id);
            }
            self.is_within_fragments = response.fragment;
            self.ready.push_back(pb::WatchResponse { watch_id, ..response });
        } else if let Some(refused) = confirmed {
            self.remove(side, refused);
            self.ready.push_back(response);
        } else if ids.len() == self.numbers.len() {
            self.ready.push_back(response);
        } else {
            // The other side may be behind or ahead of this revision.
            let first_unconfirmed = self.unconfirmed.front().copied().unwrap_or(i64::MAX);
            let each =
                ids.range(..first_unconfirmed).map(|(_, &id)| pb::WatchResponse { watch_id: id, ..response.clone() });
            self.ready.extend(each);
        }
    }

    fn remove(&mut self, side: Side, number: i64) {
        if let Some(id) = self.ids[side as usize].remove(&number) {
            self.numbers.remove(&id);
        }
    }

    fn free_id(&mut self) -> i64 {
        while self.numbers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }
}

#[cfg(test)]
mod tests {
    use super::Side::{Local, Upstream};
    use super::*;

    fn response(watch_id: i64, created: bool, canceled: bool) -> pb::WatchResponse {
        pb::WatchResponse { watch_id, created, canceled, ..Default::default() }
    }

    fn sent(table: &mut WatchTable) -> Vec<(i64, bool, bool)> {
        table.ready.drain(..).map(|response| (response.watch_id, response.created, response.canceled)).collect()
    }

    fn open(table: &mut WatchTable, id: i64, side: Side) -> i64 {
        let number = table.add(id, side);
        table.on_response(side, response(number, true, false));
        number
    }

    #[test]
    fn ids_are_unique_across_sides_and_creations_do_not_overtake_each_other() {
        let mut table = WatchTable::default();
        open(&mut table, 1, Local);
        let (refused, accepted) = (table.add(7, Upstream), table.add(0, Upstream));
        assert!(table.may_add(Upstream) && !table.may_add(Local) && table.is_taken(7) && refused != accepted);
        table.on_response(Upstream, response(NO_WATCH, true, true));
        table.on_response(Upstream, response(accepted, true, false));
        assert!(table.may_add(Local) && !table.is_taken(7));
        open(&mut table, 0, Local);
        assert_eq!(sent(&mut table), [(1, true, false), (NO_WATCH, true, true), (0, true, false), (2, true, false)]);
    }

    #[test]
    fn a_cancelled_watch_sends_nothing_more_even_if_its_id_is_reused() {
        let mut table = WatchTable::default();
        let old = open(&mut table, 5, Upstream);
        assert_eq!(table.cancel(5, Default::default()), Some((Upstream, old)));
        assert_eq!(table.cancel(5, Default::default()), None);
        open(&mut table, 5, Local);
        table.on_response(Upstream, response(old, false, true));
        assert_eq!(sent(&mut table), [(5, true, false), (5, false, true), (5, true, false)]);
        assert!(table.uses(Local) && !table.uses(Upstream));
    }

    #[test]
    fn only_delivered_fragments_reserve_the_stream() {
        let mut table = WatchTable::default();
        let number = open(&mut table, 1, Upstream);
        let mut receive = |number, fragment| {
            table.on_response(Upstream, pb::WatchResponse { fragment, ..response(number, false, false) });
            table.is_within_fragments()
        };
        assert_eq!([receive(99, true), receive(number, true), receive(number, false)], [false, true, false]);
    }

    #[test]
    fn progress_of_one_side_does_not_cover_the_other() {
        let mut table = WatchTable::default();
        open(&mut table, 1, Local);
        table.on_response(Local, response(NO_WATCH, false, false));
        assert_eq!(sent(&mut table)[1..], [(NO_WATCH, false, false)]);
        open(&mut table, 2, Upstream);
        table.add(3, Upstream);
        table.on_response(Local, response(NO_WATCH, false, false));
        table.on_response(Upstream, response(NO_WATCH, false, false));
        assert_eq!(sent(&mut table)[1..], [(1, false, false), (2, false, false)]);
    }

    #[test]
    fn local_watches_end_after_their_creation_and_upstream_ones_continue() {
        let mut table = WatchTable::default();
        open(&mut table, 1, Upstream);
        open(&mut table, 2, Local);
        table.add(3, Local);
        table.end_local(Default::default(), &response(0, false, true));
        assert_eq!(sent(&mut table)[2..], [(2, false, true), (3, true, false), (3, false, true)]);
        assert!(table.is_settled() && table.uses(Upstream) && !table.uses(Local));
    }
}
