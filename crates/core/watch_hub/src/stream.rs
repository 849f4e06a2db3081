//! The watches of one client stream, and which of them have something to send.

use std::collections::{BTreeMap, VecDeque};

use base::{Instant, Revision};

use super::feed::Source;
use super::{Response, WatcherId};

/// Create and cancel responses that may be queued for a client, as in etcd. At this limit, no more of its requests are
/// read.
const CONTROL_MAX: usize = 128;

#[derive(Debug)]
pub(crate) struct Stream {
    /// The watches by their number.
    pub(crate) watches: BTreeMap<i64, WatcherId>,
    next_id: i64,
    /// Where its watches get their changes from, with their number.
    pub(crate) sources: BTreeMap<Source, usize>,
    /// Sent before everything else: responses to requests, and a page of history that was read.
    pub(crate) control: VecDeque<Response>,
    /// Watchers that may have events, in the order they will be asked. May name watchers that are gone.
    pub(crate) ready: VecDeque<WatcherId>,
    /// Watchers that need a page of history, while one is being read for another.
    pub(crate) readers: VecDeque<WatcherId>,
    /// The watcher for which a page is being read.
    pub(crate) reading: Option<WatcherId>,
    /// Watchers whose page could not be read yet, and that wait before they try again.
    pub(crate) postponed: Vec<WatcherId>,
    /// The client asked to be told when everything up to here has been sent.
    pub(crate) progress: Option<Revision>,
    /// The latest revision sent on this stream, in an event or as progress.
    pub(crate) sent: Revision,
    /// Watchers that get periodic progress unless they have pending events.
    pub(crate) notices: VecDeque<WatcherId>,
    /// Watchers that get periodic progress once their partitions are settled.
    pub(crate) overdue: Vec<WatcherId>,
    /// Some of its sources are asked to come as far as others.
    pub(crate) is_levelling: bool,
    /// When its watches resume, even if the progress response is still pending.
    pub(crate) held_until: Option<Instant>,
    /// When progress is next due.
    pub(crate) due: Instant,
}

impl Stream {
    pub(crate) fn new(due: Instant) -> Self {
        Self {
            watches: BTreeMap::new(),
            next_id: 0,
            sources: BTreeMap::new(),
            control: VecDeque::new(),
            ready: VecDeque::new(),
            readers: VecDeque::new(),
            reading: None,
            postponed: Vec::new(),
            progress: None,
            sent: Revision(0),
            notices: VecDeque::new(),
            overdue: Vec::new(),
            is_levelling: false,
            held_until: None,
            due,
        }
    }

    /// One more watch gets its changes from there.
    pub(crate) fn join(&mut self, source: &Source) {
        *self.sources.entry(source.clone()).or_default() += 1;
    }

    /// One watch less does.
    pub(crate) fn leave(&mut self, source: &Source) {
        let Some(watches) = self.sources.get_mut(source) else { return };
        *watches -= 1;
        if *watches == 0 {
            self.sources.remove(source);
        }
    }

    /// A number no watch has.
    pub(crate) fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// The revision of the pending progress response: never less than the client has seen.
    pub(crate) fn progress_due(&self) -> Option<Revision> {
        Some(self.progress?.max(self.sent))
    }

    /// How far its watches may be sent events now. While a progress response is pending, current watches wait for each
    /// other at that revision; otherwise one would always be ahead of another. They do not wait for a watch that reads
    /// history.
    pub(crate) fn may_send(&self) -> Revision {
        self.progress_due().filter(|_| self.in_history().next().is_none()).unwrap_or(Revision(i64::MAX))
    }

    /// The watchers that read history, or wait to. May name watchers that are gone.
    pub(crate) fn in_history(&self) -> impl Iterator<Item = &WatcherId> {
        self.reading.iter().chain(&self.readers).chain(&self.postponed)
    }

    /// The next watcher to serve. Skips those that wait for other partitions, which may take arbitrarily long.
    pub(crate) fn next_ready(&mut self, next_pending: impl Fn(WatcherId) -> Option<Revision>) -> Option<WatcherId> {
        if !self.is_levelling {
            return self.ready.pop_front();
        }
        let until = self.may_send();
        let may_go = |watcher: &WatcherId| next_pending(*watcher).is_none_or(|first| first <= until);
        let at = self.ready.iter().position(may_go)?;
        self.ready.remove(at)
    }

    /// Whether another request may be taken from the client.
    pub(crate) fn has_capacity(&self) -> bool {
        self.control.len() < CONTROL_MAX
    }
}
