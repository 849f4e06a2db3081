//! Clients that write and read several partitions, and a check of all their responses.

use std::collections::BTreeMap;

use base::{GroupId, NodeId, Revision};
use bytes::Bytes;
use kernel::Protocol;
use mvcc::{Change, Command, Put};
use node::revision_oracle::Message;
use node::{PeerMessage, Request, Response, Ticket};

pub(crate) use crate::harness::{Cluster, Completion};
use crate::harness::{Setup, Step};

/// The group that has the clock.
pub(crate) const CLOCK: GroupId = GroupId(0);

/// A partition's group.
pub(crate) fn partition(number: u64) -> GroupId {
    assert!(number > 0);
    GroupId(number)
}

/// The write of a ticket.
pub(crate) fn put(ticket: Ticket) -> Bytes {
    let key = Bytes::from(ticket.0.to_string());
    Command::Put(Put { key, value: Bytes::from_static(b"v"), ..Put::default() }).encode()
}

/// The key that each of these changes wrote, by revision.
fn writes(changes: &[(GroupId, Change)]) -> BTreeMap<Revision, Bytes> {
    let mut writes = BTreeMap::new();
    for (group, change) in changes {
        for event in &change.events {
            let other = writes.insert(change.revision, event.kv.key.clone());
            assert!(other.is_none(), "{group}: {} is given to {:?} and to {other:?}", change.revision, event.kv.key);
        }
    }
    writes
}

impl Cluster {
    /// A cluster with so many nodes and partitions.
    pub(crate) fn new(protocol: Protocol, size: u64, partitions: u64) -> Self {
        Self::start(Setup::new(protocol, partitions), size)
    }

    /// Checks that no response has a revision below one that any client knew when the request began.
    pub(crate) fn check_order(&self) {
        let (mut newest, mut known_at_start) = (Revision(0), BTreeMap::new());
        for step in &self.history {
            match step {
                Step::Request(ticket) => _ = known_at_start.insert(*ticket, newest),
                Step::Response(ticket, ..) => {
                    let known = known_at_start[ticket];
                    match self.completion(*ticket).unwrap() {
                        Completion::Applied(outcome) => {
                            let revision = outcome.revision;
                            assert!(revision > known, "{ticket:?} is at {revision}, after {known} was known");
                            newest = newest.max(revision);
                        }
                        Completion::Node(Response::ReadReadyAt(revision)) => {
                            assert!(*revision >= known, "{ticket:?} reads at {revision}, after {known} was known");
                            newest = newest.max(*revision);
                        }
                        Completion::Node(_) => {}
                    }
                }
            }
        }
    }

    /// Judges everything that clients were told, once all nodes have everything: how many writes were done, and reads.
    pub(crate) fn judge(&mut self) -> (usize, usize) {
        self.heal();
        self.catch_up();
        self.check_order();
        let truth = writes(&self.hosts[&NodeId(1)].changes);
        for host in self.hosts.values() {
            assert!(writes(&host.changes) == truth, "replicas differ");
        }
        let (mut written, mut read) = (0, 0);
        for step in &self.history {
            let (ticket, node, applied) = match step {
                Step::Request(ticket) => {
                    assert!(self.completion(*ticket).is_some(), "{ticket:?} has no response");
                    continue;
                }
                Step::Response(ticket, node, applied) => (*ticket, node, *applied),
            };
            let key = Bytes::from(ticket.0.to_string());
            let times = truth.values().filter(|found| **found == key).count();
            match self.completion(ticket).unwrap() {
                Completion::Applied(outcome) => {
                    written += 1;
                    assert_eq!((times, truth.get(&outcome.revision)), (1, Some(&key)), "{ticket:?}: {outcome:?}");
                }
                Completion::Node(Response::ReadReadyAt(revision)) => {
                    read += 1;
                    let found = writes(&self.hosts[node].changes[..applied]);
                    let is_complete = found.range(..=*revision).eq(truth.range(..=*revision));
                    assert!(is_complete, "{ticket:?} read at {revision}, and more appeared there later");
                }
                Completion::Node(Response::Unknown(_)) => assert!(times <= 1, "{ticket:?} is done twice"),
                Completion::Node(other) => assert_eq!(times, 0, "{ticket:?} is done, and was told {other:?}"),
            }
        }
        (written, read)
    }

    /// Who leads a group, as a node sees it.
    pub(crate) fn leader_at(&self, node: NodeId, group: GroupId) -> Option<NodeId> {
        self.hosts[&node].node.status(group).unwrap().leader
    }

    /// Writes a key that is named after the ticket.
    pub(crate) fn write(&mut self, on: NodeId, group: GroupId) -> Ticket {
        let payload = put(self.next_ticket);
        self.request(on, Request::Propose { group, payload })
    }

    /// Reads all partitions.
    pub(crate) fn read(&mut self, on: NodeId) -> Ticket {
        let groups = self.partitions().collect();
        self.request(on, Request::ReadPartitions { groups })
    }

    pub(crate) fn written(&mut self, on: NodeId, group: GroupId) -> Revision {
        let ticket = self.write(on, group);
        self.run_until("a write", |cluster| cluster.completion(ticket).is_some());
        match self.completion(ticket) {
            Some(Completion::Applied(outcome)) => outcome.revision,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn read_done(&mut self, on: NodeId) -> Revision {
        let ticket = self.read(on);
        self.run_until("a read", |cluster| cluster.completion(ticket).is_some());
        match self.completion(ticket) {
            Some(Completion::Node(Response::ReadReadyAt(revision))) => *revision,
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn rows(&self, group: GroupId) -> usize {
        self.written_behind(NodeId(1), group, Revision(0)).len()
    }

    /// What a node has applied in a partition behind a revision, with the keys.
    pub(crate) fn written_behind(&self, on: NodeId, group: GroupId, revision: Revision) -> Vec<(Revision, Bytes)> {
        let changes = self.hosts[&on].changes.iter().filter(|(of, change)| *of == group && change.revision > revision);
        let events = changes.flat_map(|(_, change)| &change.events);
        events.map(|event| (event.kv.mod_revision, event.kv.key.clone())).collect()
    }

    /// Requests for revisions among the messages in `sent`.
    pub(crate) fn revision_requests(&self) -> usize {
        let is_revision_request = |message: &&PeerMessage| {
            let PeerMessage::Oracle { message, .. } = message else { return false };
            matches!(message, Message::Allocate { .. } | Message::AllocateFor { .. } | Message::Request { .. })
        };
        self.sent.iter().filter(is_revision_request).count()
    }
}
