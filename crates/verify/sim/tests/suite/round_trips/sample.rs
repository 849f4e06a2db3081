//! The requests of one client, at one node and in one range. Each workload checks its responses, and times some steps.

use std::assert_matches;
use std::time::Duration;

use base::time::micros;
use base::{Consistency, LeaseId, NodeId, Prng};
use bytes::Bytes;
use mvcc::{
    Command, Compact, DeleteRange, LeaseGrant, LeaseRevoke, Op, Outcome, OutcomeResult, Put, RangeRequest, Txn,
};
use sim::{ClientReply, ClientRequest, Received, Testbed};
use watch_hub::{Create, ResponseKind};

use super::RANGES;

const PREFIX: &str = "range/";
const PREFIX_END: &str = "range0";
/// Outlasts every test.
const LONG_TTL_S: i64 = 86_400;
/// Long enough for a new watch to have nothing left to do but wait.
const WATCH_ROUND_TRIPS: u32 = 6;
/// The same for a request for a lock.
const LOCK_ROUND_TRIPS: u32 = 20;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Workload {
    Put,
    Get,
    List,
    Lease,
    Lock,
    WatchKey,
    WatchAll,
    /// Writes across ranges. Like the following ones, it times nothing.
    Transactions,
    /// A lease with keys in all ranges.
    WideLease,
    /// Reads that need not be linearizable.
    WeakReads,
    /// A lease that is renewed, and then expires.
    Expiry,
}

impl Workload {
    pub(super) const ALL: &[Self] = &[
        Self::Put,
        Self::Get,
        Self::List,
        Self::Lease,
        Self::Lock,
        Self::WatchKey,
        Self::WatchAll,
        Self::Transactions,
        Self::WideLease,
        Self::WeakReads,
        Self::Expiry,
    ];
}

/// The first key of a range.
pub(super) fn bound(range: u64) -> String {
    format!("{PREFIX}{:02}", range % RANGES)
}

pub(super) struct Sample<'a, 'b> {
    testbed: &'a Testbed<'b>,
    node: NodeId,
    next_node: NodeId,
    range: u64,
    /// Distinguishes its keys and leases from all others.
    id: u64,
}

impl<'a, 'b> Sample<'a, 'b> {
    /// Nodes and ranges count from 0.
    pub(super) fn new(testbed: &'a Testbed<'b>, node: u64, range: u64) -> Self {
        let nodes = testbed.topology().nodes.len() as u64;
        let id = micros(testbed.now()) * nodes + node;
        Self { testbed, node: NodeId(node + 1), next_node: NodeId((node + 1) % nodes + 1), range, id }
    }

    /// Writes keys that no workload uses, except in lists.
    pub(super) async fn fill(self, keys: u64) {
        let put = |number| put(format!("{}/other-{}-{number}", bound(self.range), self.node).into(), LeaseId(0));
        self.write(if keys == 1 { Command::Put(put(0)) } else { put_all((0..keys).map(put)) }).await;
    }

    pub(super) async fn compact(&self) {
        let revision = self.put(LeaseId(0)).await.revision;
        self.write(Command::Compact(Compact { revision })).await;
    }

    /// Returns the duration of each timed step.
    pub(super) async fn run(&self, workload: Workload, round_trip: Duration) -> Vec<Duration> {
        // Without a random pause, requests would start in step with the rounds that served the previous ones.
        let pause = round_trip + Duration::from_micros(Prng::new(self.id).below(micros(round_trip)));
        self.testbed.sleep(pause).await;
        match workload {
            Workload::Put => vec![self.timed(self.put(LeaseId(0))).await],
            Workload::Get => vec![self.timed(self.get()).await],
            Workload::List => vec![self.timed(self.list()).await],
            Workload::Lease => {
                let id = self.grant(0, LONG_TTL_S).await;
                let put = self.timed(self.put(id)).await;
                vec![put, self.timed(self.write(Command::LeaseRevoke(LeaseRevoke { id }))).await]
            }
            Workload::Lock => self.hand_over(pause + LOCK_ROUND_TRIPS * round_trip).await,
            Workload::WatchKey => self.watch(self.key(), "", pause + WATCH_ROUND_TRIPS * round_trip).await,
            Workload::WatchAll => {
                self.watch(PREFIX.into(), PREFIX_END, pause + WATCH_ROUND_TRIPS * round_trip).await.split_off(1)
            }
            Workload::Transactions => {
                self.transact().await;
                Vec::new()
            }
            Workload::WideLease => {
                self.lease_widely().await;
                Vec::new()
            }
            Workload::WeakReads => {
                self.read_weakly().await;
                Vec::new()
            }
            Workload::Expiry => {
                self.expire().await;
                Vec::new()
            }
        }
    }

    fn key(&self) -> Bytes {
        self.key_in(self.range)
    }

    fn key_in(&self, range: u64) -> Bytes {
        format!("{}/{}", bound(range), self.id).into()
    }

    async fn timed(&self, step: impl Future) -> Duration {
        let start = self.testbed.now();
        step.await;
        self.testbed.now() - start
    }

    async fn call(&self, request: ClientRequest) -> ClientReply {
        self.testbed.send(self.node, request).await.response
    }

    async fn write(&self, command: Command) -> Outcome {
        match self.call(ClientRequest::Write(command.clone())).await {
            ClientReply::Outcome(outcome) if !matches!(outcome.result, OutcomeResult::Rejected(_)) => outcome,
            reply => panic!("{command:?} ends with {reply:?}"),
        }
    }

    async fn put(&self, lease: LeaseId) -> Outcome {
        self.write(Command::Put(put(self.key(), lease))).await
    }

    /// Returns the number of keys in the response.
    async fn read(&self, request: RangeRequest) -> usize {
        match self.call(ClientRequest::Read(request)).await {
            ClientReply::Range(response) => response.result.kvs.len(),
            reply => panic!("a read ends with {reply:?}"),
        }
    }

    async fn get(&self) -> usize {
        self.read(RangeRequest { key: self.key(), ..RangeRequest::default() }).await
    }

    async fn list(&self) {
        let all = RangeRequest { key: PREFIX.into(), range_end: PREFIX_END.into(), ..RangeRequest::default() };
        assert_ne!(self.read(RangeRequest { limit: 100, keys_only: true, ..all }).await, 0);
    }

    /// Grants the sample's lease 0 or 1.
    async fn grant(&self, number: u64, ttl_s: i64) -> LeaseId {
        let id = LeaseId((2 * self.id + number) as i64);
        self.write(Command::LeaseGrant(LeaseGrant { id, ttl_s })).await;
        id
    }

    /// Times a free lock, and how it passes to a client of the next node that has waited for `pause`.
    async fn hand_over(&self, pause: Duration) -> Vec<Duration> {
        let lock = |node, lease| self.testbed.send(node, ClientRequest::Lock { name: self.key(), lease });
        let next_lease = self.grant(0, LONG_TTL_S).await;
        let lease = self.grant(1, LONG_TTL_S).await;
        let start = self.testbed.now();
        let (key, locked_at) = held(lock(self.node, lease).await);
        let waiter = lock(self.next_node, next_lease);
        self.testbed.sleep(pause).await;
        let unlocked_at = self.testbed.now();
        held(self.testbed.send(self.node, ClientRequest::Unlock { key }).await);
        let (_, passed_at) = held(waiter.await);
        assert!(passed_at > unlocked_at, "two clients have held the lock");
        vec![locked_at - start, passed_at - unlocked_at]
    }

    /// Times the creation of a watch, and the event of a put after `pause`.
    async fn watch(&self, key: Bytes, range_end: &'static str, pause: Duration) -> Vec<Duration> {
        let start = self.testbed.now();
        let stream = self.testbed.watch(self.node, Create { key, range_end: range_end.into(), ..Create::default() });
        let created = self.testbed.receive(stream).await;
        assert_matches!(created.response.kind, ResponseKind::Created, "{created:?}");
        self.testbed.sleep(pause).await;
        let sent_at = self.testbed.now();
        self.put(LeaseId(0)).await;
        let key = self.key();
        loop {
            let Received { at, response } = self.testbed.receive(stream).await;
            let ResponseKind::Events { events, .. } = &response.kind else { panic!("a watch receives {response:?}") };
            if events.iter().any(|event| event.kv.key == key) {
                self.testbed.close(self.node, stream);
                return vec![created.at - start, at - sent_at];
            }
        }
    }

    async fn transact(&self) {
        let keys = || (self.range..self.range + 3).map(|range| self.key_in(range));
        self.write(put_all(keys().map(|key| put(key, LeaseId(0))))).await;
        let success = keys().map(|key| Op::DeleteRange(DeleteRange { key, ..DeleteRange::default() })).collect();
        self.write(Command::Txn(Txn { success, ..Txn::default() })).await;
        assert_eq!(self.get().await, 0);
    }

    async fn read_weakly(&self) {
        let revision = self.put(LeaseId(0)).await.revision;
        for range_end in ["", PREFIX_END] {
            let keys = RangeRequest { key: self.key(), range_end: range_end.into(), ..RangeRequest::default() };
            for request in [
                ClientRequest::Read(RangeRequest { serializable: true, ..keys.clone() }),
                ClientRequest::ReadAt(Consistency::Session(revision), keys.clone()),
                ClientRequest::ReadAt(Consistency::Bounded(Duration::from_millis(100)), keys.clone()),
                ClientRequest::ReadAt(Consistency::Eventual, keys),
            ] {
                let reply = self.testbed.send(self.next_node, request.clone()).await.response;
                let is_current = matches!(&reply, ClientReply::Range(response) if response.revision >= revision);
                assert!(is_current, "after revision {revision}, {request:?} ends with {reply:?}");
            }
        }
    }

    async fn lease_widely(&self) {
        let id = self.grant(0, LONG_TTL_S).await;
        self.write(put_all((0..RANGES).map(|range| put(self.key_in(range), id)))).await;
        assert_eq!(self.get().await, 1);
        self.write(Command::LeaseRevoke(LeaseRevoke { id })).await;
        assert_eq!(self.get().await, 0);
    }

    async fn expire(&self) {
        let ttl = Duration::from_secs(5);
        let id = self.grant(0, ttl.as_secs() as i64).await;
        self.put(id).await;
        for _ in 0..4 {
            let reply = self.call(ClientRequest::KeepAlive(id)).await;
            assert_matches!(reply, ClientReply::Lease(Some(_)), "a renewal ends with {reply:?}");
            self.testbed.sleep(ttl / 3).await;
        }
        assert_eq!(self.get().await, 1);
        self.testbed.sleep(2 * ttl).await;
        assert_eq!(self.get().await, 0);
    }
}

fn put(key: Bytes, lease: LeaseId) -> Put {
    Put { key, lease, ..Put::default() }
}

fn put_all(puts: impl Iterator<Item = Put>) -> Command {
    Command::Txn(Txn { success: puts.map(Op::Put).collect(), ..Txn::default() })
}

/// The key in the reply to a lock or an unlock, and the time of the reply.
fn held(reply: Received<ClientReply>) -> (Bytes, Duration) {
    match reply.response {
        ClientReply::Lock(Some(held)) => (held.key, reply.at),
        other => panic!("a lock request ends with {other:?}"),
    }
}
