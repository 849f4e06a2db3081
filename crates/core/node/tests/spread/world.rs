//! Clients that use leases over several partitions as the server does, and what the partitions hold then.

use std::assert_matches;
use std::collections::BTreeSet;

use base::{GroupId, Index, LeaseId, NodeId, Revision};
use bytes::Bytes;
use kernel::Protocol;
use mvcc::{Command, Engine as _, LeaseGrant, LeaseRevoke, OutcomeResult, Put, RangeRequest, Reject};
use node::{Event, LeaseRequestKind, Request, Response, Ticket};

pub(crate) use crate::harness::{Cluster, Completion};
use crate::harness::{Host, Setup};

impl Host {
    /// `None` without a replica.
    fn applied(&self, group: GroupId) -> Option<Index> {
        self.node.status(group).map(|status| status.applied)
    }
}

impl Cluster {
    /// A cluster with so many nodes and partitions.
    pub(crate) fn new(protocol: Protocol, size: u64, partitions: u64) -> Self {
        Self::start(Setup::new(protocol, partitions), size)
    }

    /// Three nodes that have had the time to elect their leaders.
    pub(crate) fn settled(protocol: Protocol, partitions: u64) -> Self {
        let mut cluster = Self::new(protocol, 3, partitions);
        cluster.run_for(crate::seconds(7));
        cluster
    }

    /// A node learns its leases from its rows, as after a start.
    pub(crate) fn reload(&mut self, id: NodeId) {
        for group in self.groups() {
            let leases = mvcc::leases(&*self.hosts[&id].stores[&group].engine.view()).unwrap();
            self.event(id, Event::LeasesLoaded { group, leases });
        }
    }

    pub(crate) fn propose(&mut self, on: NodeId, group: GroupId, command: &Command) -> Ticket {
        self.request(on, Request::Propose { group, payload: command.encode() })
    }

    pub(crate) fn request_lease(&mut self, on: NodeId, lease: LeaseId, kind: LeaseRequestKind) -> Ticket {
        self.request(on, Request::Lease { group: GroupId::META, lease, kind })
    }

    fn done(&mut self, ticket: Ticket) -> OutcomeResult {
        match self.wait_for(ticket) {
            Completion::Applied(outcome) => outcome.result,
            Completion::Node(other) => panic!("no outcome: {other:?}"),
        }
    }

    pub(crate) fn grant(&mut self, on: NodeId, id: LeaseId, ttl_s: i64) -> OutcomeResult {
        let ticket = self.propose(on, GroupId::META, &Command::LeaseGrant(LeaseGrant { id, ttl_s }));
        self.done(ticket)
    }

    /// Puts a key with a lease, as the server does: asks for the lease when the partition does not know it.
    pub(crate) fn put(&mut self, on: NodeId, partition: GroupId, key: &str, lease: LeaseId) -> Result<(), Reject> {
        for is_last in [false, true] {
            let ticket = self.propose(on, partition, &put(key, lease));
            match self.done(ticket) {
                OutcomeResult::Put(_) => return Ok(()),
                OutcomeResult::Rejected(Reject::LeaseNotFound) if !is_last => {}
                OutcomeResult::Rejected(reject) => return Err(reject),
                other => panic!("{other:?}"),
            }
            let ticket = self.request_lease(on, lease, LeaseRequestKind::EnsureCopy { partition, newer_than: 0 });
            match self.wait_for(ticket) {
                Completion::Node(Response::Done) => {}
                Completion::Node(Response::Lease(None)) => return Err(Reject::LeaseNotFound),
                other => panic!("{other:?}"),
            }
        }
        panic!("two tries and no answer")
    }

    /// Revokes a lease, as the server does: the client hears of it when it is over everywhere.
    pub(crate) fn revoke(&mut self, on: NodeId, id: LeaseId) -> OutcomeResult {
        let ticket = self.propose(on, GroupId::META, &Command::LeaseRevoke(LeaseRevoke { id }));
        let result = self.done(ticket);
        let ticket = self.request_lease(on, id, LeaseRequestKind::WaitUntilEnded);
        assert_matches!(self.wait_for(ticket), Completion::Node(Response::Lease(_)));
        if matches!(result, OutcomeResult::LeaseClosing(_)) { OutcomeResult::LeaseRevoke } else { result }
    }

    /// The keys of a partition, on the node that has applied most.
    pub(crate) fn keys(&self, partition: GroupId) -> Vec<String> {
        let host = self.hosts.values().max_by_key(|host| host.applied(partition)).unwrap();
        keys(host, partition)
    }

    /// How far a node has applied group 0.
    pub(crate) fn home_applied(&self, on: NodeId) -> Index {
        self.hosts[&on].applied(GroupId::META).unwrap()
    }

    /// How many transactions a partition remembers, on the node that has applied most.
    pub(crate) fn remembered(&self, partition: GroupId) -> usize {
        let host = self.hosts.values().max_by_key(|host| host.applied(partition)).unwrap();
        mvcc::txn_records(&*host.stores[&partition].engine.view()).unwrap().records.len()
    }

    /// All keys of all partitions.
    pub(crate) fn all_keys(&self) -> Vec<String> {
        self.partitions().flat_map(|partition| self.keys(partition)).collect()
    }

    /// The leases that a group knows, on the node that has applied most.
    pub(crate) fn leases(&self, group: GroupId) -> Vec<mvcc::Lease> {
        let host = self.hosts.values().max_by_key(|host| host.applied(group)).unwrap();
        mvcc::leases(&*host.stores[&group].engine.view()).unwrap()
    }

    /// The revisions at which keys of a partition were deleted.
    pub(crate) fn deleted_at(&self, partition: GroupId) -> BTreeSet<Revision> {
        let host = self.hosts.values().max_by_key(|host| host.applied(partition)).unwrap();
        let query = mvcc::EventQuery { span: mvcc::Span::all(), from: Revision(1), prev_kv: false };
        let budget = mvcc::EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
        let page = mvcc::events(&*host.stores[&partition].engine.view(), &query, budget).unwrap();
        let events = page.changes.into_iter().flat_map(|change| change.events);
        events.filter(|event| event.kind == mvcc::EventKind::Delete).map(|event| event.kv.mod_revision).collect()
    }

    /// Whether all nodes have applied the same, and hold the same.
    pub(crate) fn agree(&mut self) {
        self.catch_up();
        let rows: Vec<_> = self.hosts.values().map(|host| host.engine.rows()).collect();
        assert!(rows.windows(2).all(|pair| pair[0] == pair[1]), "replicas differ");
    }
}

/// A put that names a lease.
pub(crate) fn put(key: &str, lease: LeaseId) -> Command {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Command::Put(Put { key, value: Bytes::from_static(b"v"), lease, ..Put::default() })
}

fn keys(host: &Host, partition: GroupId) -> Vec<String> {
    let all = Bytes::from_static(b"\0");
    let request = RangeRequest { key: all.clone(), range_end: all, ..RangeRequest::default() };
    let Ok(found) = mvcc::range(&*host.stores[&partition].engine.view(), &request) else {
        panic!("the latest state is readable")
    };
    found.result.kvs.into_iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect()
}
