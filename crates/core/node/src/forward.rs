//! The requests of local clients that were forwarded to a leader, by the id that its response carries.

use std::collections::BTreeMap;

use base::{GroupId, Instant, NodeId};

/// A request that was forwarded to the leader's node.
#[derive(Debug)]
pub(crate) struct Forwarded<R> {
    pub(crate) group: GroupId,
    pub(crate) node: NodeId,
    pub(crate) deadline: Instant,
    /// Payload bytes kept with it.
    pub(crate) bytes: usize,
    pub(crate) request: R,
}

/// All forwarded requests of one kind by forward id.
#[derive(Debug)]
pub(crate) struct Forwards<R> {
    next_id: u64,
    open: BTreeMap<u64, Forwarded<R>>,
    bytes: usize,
}

impl<R> Forwards<R> {
    /// `seed` is random, so that a response to a request from before a restart matches no request from after it.
    pub(crate) fn new(seed: u64) -> Self {
        Self { next_id: seed >> 1, open: BTreeMap::new(), bytes: 0 }
    }

    pub(crate) fn add(&mut self, forwarded: Forwarded<R>) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        self.bytes += forwarded.bytes;
        self.open.insert(id, forwarded);
        id
    }

    /// Removes and returns the request that a response from `node` belongs to; `None` if the response is late, or comes
    /// from a node that it was not sent to.
    pub(crate) fn take(&mut self, id: u64, node: NodeId) -> Option<Forwarded<R>> {
        if self.open.get(&id)?.node != node {
            return None;
        }
        let taken = self.open.remove(&id)?;
        self.bytes -= taken.bytes;
        Some(taken)
    }

    /// Payload bytes held.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn requests(&self) -> impl Iterator<Item = &R> {
        self.open.values().map(|forwarded| &forwarded.request)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Removes and returns the requests that were with `node` when its connection broke.
    pub(crate) fn lost(&mut self, node: NodeId) -> Vec<Forwarded<R>> {
        self.take_where(|forwarded| forwarded.node == node)
    }

    /// Removes and returns the requests of a group that are at a node other than its leader.
    pub(crate) fn misdirected(&mut self, group: GroupId, leader: Option<NodeId>) -> Vec<Forwarded<R>> {
        self.take_where(|forwarded| forwarded.group == group && Some(forwarded.node) != leader)
    }

    /// Removes and returns the requests whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<Forwarded<R>> {
        self.take_where(|forwarded| forwarded.deadline <= now)
    }

    /// Panics if the byte count is wrong.
    pub(crate) fn check(&self) {
        assert_eq!(self.bytes, self.open.values().map(|forwarded| forwarded.bytes).sum(), "forwarded bytes");
    }

    /// Removes and returns the requests that match.
    pub(crate) fn take_where(&mut self, matches: impl Fn(&Forwarded<R>) -> bool) -> Vec<Forwarded<R>> {
        let gone: Vec<_> =
            self.open.extract_if(.., |_, forwarded| matches(forwarded)).map(|(_, forwarded)| forwarded).collect();
        self.bytes -= gone.iter().map(|forwarded| forwarded.bytes).sum::<usize>();
        gone
    }
}
