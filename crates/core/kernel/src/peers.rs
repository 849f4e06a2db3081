//! The leader's record of each other replica, in the order of their ids.
//!
//! Invariant: each replica appears once, in ascending order. A vector rather than a map, because there are a handful of
//! them and they are searched several times for each message.

use base::{Index, Instant, ReplicaId};

use crate::progress::Progress;

/// The progress of every other replica.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Peers(Vec<(ReplicaId, Progress)>);

impl Peers {
    /// The progress of `replica`, if it is tracked.
    pub(crate) fn get(&self, replica: ReplicaId) -> Option<&Progress> {
        self.iter().find(|(id, _)| *id == replica).map(|(_, peer)| peer)
    }

    /// The progress of `replica`, mutably.
    pub(crate) fn get_mut(&mut self, replica: ReplicaId) -> Option<&mut Progress> {
        self.iter_mut().find(|(id, _)| *id == replica).map(|(_, peer)| peer)
    }

    /// All peers.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ReplicaId, &Progress)> {
        self.0.iter().map(|(id, peer)| (*id, peer))
    }

    /// All peers, mutably.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (ReplicaId, &mut Progress)> {
        self.0.iter_mut().map(|(id, peer)| (*id, peer))
    }

    /// Starts tracking `replica` at `next`, unless it is already tracked.
    pub(crate) fn follow(&mut self, replica: ReplicaId, next: Index, now: Instant) {
        if let Err(place) = self.0.binary_search_by_key(&replica, |(id, _)| *id) {
            self.0.insert(place, (replica, Progress::new(next, now)));
        }
    }

    /// Keeps only the peers for which `keep` returns true.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(ReplicaId) -> bool) {
        self.0.retain(|(id, _)| keep(*id));
    }
}
