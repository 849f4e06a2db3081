//! What each node has learned of the others in handshakes, recorded apart from the node's own files.
//!
//! Invariant: a node forgets a meeting only when it loses its own data. Until then it must refuse a peer that has lost
//! its data, or has an old copy of it.

use std::collections::BTreeMap;

use base::NodeId;

use crate::fault::Link;

/// The first node of each link has met the second.
#[derive(Default)]
pub(crate) struct Meetings {
    first_incarnations: BTreeMap<Link, u64>,
    last_lives: BTreeMap<Link, u64>,
}

impl Meetings {
    /// The incarnation of the first meeting, which may be this one.
    pub(crate) fn first_incarnation(&mut self, link: Link, incarnation: u64) -> u64 {
        *self.first_incarnations.entry(link).or_insert(incarnation)
    }

    /// Returns the life of the previous meeting.
    pub(crate) fn record_life(&mut self, link: Link, life: u64) -> Option<u64> {
        self.last_lives.insert(link, life)
    }

    pub(crate) fn has_met_after(&self, link: Link, life: u64) -> bool {
        self.last_lives.get(&link).is_some_and(|last| *last > life)
    }

    /// A node has lost its data.
    pub(crate) fn forget(&mut self, node: NodeId) {
        self.first_incarnations.retain(|(host, _), _| *host != node);
        self.last_lives.retain(|(host, _), _| *host != node);
    }
}
