//! Runs reads of remote partitions as procedures, with the server's code (`node::remote::read`). A local read that a
//! split interrupts continues here too.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use base::{Consistency, GroupId, Revision};
use bytes::Bytes;
use mvcc::partial::{Found, PAGE_BYTES_MAX, Query};
use mvcc::{AddedRules, Joined, ListCounts, Outcome, OutcomeResult, ReadError, Reject, View};
use node::consistency::{Freshness, Recency};
use node::procedure::{Failure, Host as _};
use node::remote::read::{self, Confirmations, Snapshot, Subject};
use node::routing::Routing;

use super::World;
use super::clients::{self, Call, Reading};
use super::procedure_host::{Error, SimHost};
use super::procedures::Finished;
use super::requests::READ_BYTES_MAX;
use crate::counters::Counter;
use crate::history::ClientReply;
use crate::machine::Machine;

/// Reads take turns with these page sizes, so that small ranges need several pages too.
const PAGE_BYTES: [usize; 3] = [200, 2000, PAGE_BYTES_MAX];

/// The state of a process that its reads use. The process lends it to a procedure for the duration of each poll.
pub(super) struct ReadState {
    freshness: RefCell<Freshness>,
    confirmations: RefCell<Confirmations>,
    list_counts: RefCell<Arc<ListCounts>>,
    has_leader: Cell<bool>,
    /// The partitions to confirm in the background, from the last poll.
    refreshes: RefCell<Vec<Vec<GroupId>>>,
    /// What the last poll has taken to be complete.
    trusted: RefCell<Vec<(Vec<GroupId>, Revision)>>,
}

impl ReadState {
    pub(super) fn new() -> Self {
        let (confirmations, list_counts, has_leader, refreshes, trusted) = Default::default();
        Self { freshness: RefCell::new(Freshness::new([])), confirmations, list_counts, has_leader, refreshes, trusted }
    }

    pub(super) fn is_readable(&self, partition: GroupId) -> bool {
        self.freshness.borrow().readable().any(|group| group == partition)
    }

    /// Borrows the state before a poll, or returns it afterwards.
    pub(super) fn swap(&self, machine: &mut Machine) {
        let Some(process) = &mut machine.process else { return };
        std::mem::swap(&mut *self.freshness.borrow_mut(), &mut process.freshness);
        std::mem::swap(&mut *self.confirmations.borrow_mut(), &mut process.confirmations);
        self.list_counts.replace(Arc::clone(&process.list_counts));
        self.has_leader.set(process.node.leaders().any(|(group, leader)| group == GroupId::META && leader.is_some()));
    }
}

struct ReadHost<'a> {
    host: &'a SimHost,
    page_bytes: usize,
}

impl read::Host for ReadHost<'_> {
    type Error = Error;
    type Caller = SimHost;

    fn caller(&self) -> &SimHost {
        self.host
    }

    fn routing(&self) -> Arc<Routing> {
        self.host.routing()
    }

    fn newest_rule(&self) -> u32 {
        let rules = |group| AddedRules::load(&*self.host.stores.view(group));
        let count = |group| rules(group).expect("the engine in memory holds only valid rules").count();
        let partitions = self.host.stores.held().into_iter().filter(|group| *group != GroupId::META);
        partitions.map(count).max().unwrap_or_default()
    }

    fn has_leader(&self) -> bool {
        self.host.reads.has_leader.get()
    }

    fn page_bytes(&self) -> usize {
        self.page_bytes
    }

    fn complete_to(&self, partitions: &[GroupId]) -> Revision {
        let revision = self.host.reads.freshness.borrow().complete_to(partitions);
        // Zero claims nothing, and is the result for absent replicas.
        if revision > Revision(0) {
            self.host.reads.trusted.borrow_mut().push((partitions.to_vec(), revision));
        }
        revision
    }

    fn readable_to(&self, partitions: &[GroupId], keys: &[txn::Span]) -> Revision {
        self.host.reads.freshness.borrow().readable_to(partitions, Some(keys))
    }

    fn frontier(&self) -> Revision {
        self.host.reads.freshness.borrow().frontier().complete_to()
    }

    fn acknowledged(&self, partitions: &[GroupId]) -> Revision {
        self.host.reads.freshness.borrow().acknowledged(partitions)
    }

    fn acknowledge(&self, partitions: &[GroupId], revision: Revision) {
        self.host.reads.freshness.borrow_mut().acknowledge(partitions, revision);
    }

    fn confirmations<T>(&self, with: impl FnOnce(&mut Confirmations) -> T) -> T {
        with(&mut self.host.reads.confirmations.borrow_mut())
    }

    fn list_counts(&self) -> Arc<ListCounts> {
        if self.host.is_importing() { Arc::default() } else { Arc::clone(&self.host.reads.list_counts.borrow()) }
    }

    fn confirm_in_background(&self, partitions: Vec<GroupId>) {
        self.host.reads.refreshes.borrow_mut().push(partitions);
    }

    fn views(&self, partitions: &[GroupId]) -> Result<Vec<Box<dyn View>>, Error> {
        partitions.iter().map(|group| self.host.view(*group).map_err(|fault| Failure::Fault(fault).into())).collect()
    }

    async fn catch_up(&self) -> Result<(), Error> {
        self.host.catch_up().await
    }

    async fn read_barrier(&self, partitions: Vec<GroupId>) -> Result<Revision, Error> {
        self.host.read_barrier(partitions).await
    }

    async fn key_barrier(&self, partitions: Vec<GroupId>, keys: Vec<txn::Span>) -> Result<Revision, Error> {
        self.host.key_barrier(partitions, keys).await
    }

    async fn run(&self, view: Joined, query: Query) -> Result<Result<Found, ReadError>, Error> {
        Ok(query.run(&view))
    }

    async fn admit_large_response(&self) -> Result<(), Error> {
        Ok(())
    }
}

impl From<read::Error<Self>> for Error {
    fn from(error: read::Error<Self>) -> Self {
        match error {
            read::Error::Rejected(reject) => Failure::Rejected(reject).into(),
            read::Error::TooLarge => Self::Unexpected("a remote read is too large".to_owned()),
            read::Error::NoLeader => Self::NotApplied,
            read::Error::Overtaken => Failure::Contention.into(),
            read::Error::Call(error) if error.is_unknown() => Self::NotApplied,
            read::Error::Call(error) => error.into(),
            read::Error::Malformed(error) => Self::Unexpected(format!("a remote read cannot be decoded: {error}")),
            read::Error::Mismatched(what) => Self::Unexpected(format!("a holder responds with the wrong {what}")),
            read::Error::Fault(fault) => Failure::Fault(fault).into(),
            read::Error::Host(error) => error,
        }
    }
}

/// Serves a read call on its holder.
pub(super) async fn serve(host: &SimHost, partitions: &[GroupId], body: Bytes) -> Result<Bytes, Error> {
    Ok(read::serve(&ReadHost { host, page_bytes: PAGE_BYTES_MAX }, partitions, body).await?)
}

async fn execute(host: &ReadHost<'_>, reading: &Reading, level: Consistency) -> Result<ClientReply, Error> {
    let attempt = async || {
        let reply = match host.host.stores.routes().is_partitioned() {
            true => read_partitions(host, reading, level).await?,
            false => read_group_zero(host.host, reading).await?,
        };
        if is_moved(&reply) { Err(Failure::Rejected(Reject::Moved).into()) } else { Ok(reply) }
    };
    host.host.retry_moved(attempt).await
}

/// Whether a read has found a sealed store.
const fn is_moved(reply: &ClientReply) -> bool {
    matches!(
        reply,
        ClientReply::Rejected(Reject::Moved)
            | ClientReply::Outcome(Outcome { result: OutcomeResult::Rejected(Reject::Moved), .. })
    )
}

async fn read_group_zero(host: &SimHost, reading: &Reading) -> Result<ClientReply, Error> {
    host.catch_up().await?;
    let view = host.stores.view(GroupId::META);
    let reply = match reading {
        Reading::Range(request) => mvcc::range(&*view, request).map(ClientReply::Range),
        Reading::Txn(txn) => {
            mvcc::read_txn(&*view, txn, READ_BYTES_MAX).map(ClientReply::Outcome).map_err(ReadError::Fault)
        }
    };
    match reply {
        Err(ReadError::Reject(reject)) => Ok(ClientReply::Rejected(reject)),
        reply => Ok(reply.map_err(Failure::from)?),
    }
}

async fn read_partitions(host: &ReadHost<'_>, reading: &Reading, level: Consistency) -> Result<ClientReply, Error> {
    match reading {
        Reading::Range(request) => {
            let recency = Recency { revision: request.revision, ..Recency::at(level) };
            let snapshot = Snapshot::open(host, Subject::Range(request), recency).await?;
            match snapshot.range(host, request, usize::MAX).await {
                Err(read::Error::Rejected(reject)) => Ok(ClientReply::Rejected(reject)),
                response => Ok(ClientReply::Range(response?)),
            }
        }
        Reading::Txn(txn) => {
            let recency = Recency { revision: txn.latest_requested(), ..Recency::at(level) };
            let snapshot = Snapshot::open(host, Subject::Txn(txn), recency).await?;
            match snapshot.txn(host, txn, READ_BYTES_MAX).await {
                Err(read::Error::Rejected(reject)) => Ok(ClientReply::Rejected(reject)),
                result => {
                    let (revision, result) = result?;
                    Ok(ClientReply::Outcome(Outcome { revision, result: OutcomeResult::Txn(result) }))
                }
            }
        }
    }
}

impl World<'_> {
    /// Whether a read reaches a partition that is remote for its machine.
    pub(super) fn is_remote_read(&mut self, call: &Call, reading: &Reading) -> bool {
        let machine = &self.machines[call.machine];
        if !machine.is_partitioned() || !machine.has_remote_calls(self.config) {
            return false;
        }
        let locator = self.locator(call.machine);
        self.groups_of(call.machine, reading).into_iter().any(|group| locator.borrow().is_remote(group))
    }

    /// Repeats a local read at the holders, if one of its replicas has left the machine. Returns whether it did.
    pub(super) fn maybe_read_remotely(&mut self, ticket: u64) -> bool {
        let Some(Call { machine, read: Some(reading), .. }) = self.clients.calls.get(&ticket).cloned() else {
            return false;
        };
        let has_moved = self.locator(machine).borrow().has_lost_any(&self.groups_of(machine, &reading));
        has_moved && self.restart_read(ticket)
    }

    /// Repeats a local read if a partition was split since it was routed, or is sealed. Returns whether it did.
    pub(super) fn maybe_reroute_read(&mut self, ticket: u64) -> bool {
        let Some(epoch) = self.procedures.read_epochs.remove(&ticket) else { return false };
        let Some(Call { machine, read: Some(reading), .. }) = self.clients.calls.get(&ticket) else { return false };
        let has_moved = self.machines[*machine].routes().routing().epoch() != epoch
            || self.is_any_sealed(*machine, &self.groups_of(*machine, reading));
        has_moved && self.restart_read(ticket)
    }

    fn restart_read(&mut self, ticket: u64) -> bool {
        let Some(call @ Call { read: Some(reading), .. }) = &self.clients.calls.get(&ticket).cloned() else {
            return false;
        };
        self.confirming.remove(&ticket);
        self.start_remote_read(ticket, call.clone(), reading.clone(), Consistency::Strong);
        true
    }

    pub(super) fn start_remote_read(&mut self, ticket: u64, call: Call, reading: Reading, level: Consistency) {
        self.counters.count(Counter::RemoteReads);
        let page_bytes = PAGE_BYTES[ticket as usize % PAGE_BYTES.len()];
        self.start_procedure(ticket, Call { read: Some(reading.clone()), ..call }, async move |host| {
            execute(&ReadHost { host: &host, page_bytes }, &reading, level).await.map(Finished::Read)
        });
    }

    /// Checks what a poll has taken to be complete, and starts the confirmations that it has requested.
    pub(super) fn after_read_poll(&mut self, machine: usize, state: &ReadState) {
        for (partitions, revision) in state.trusted.take() {
            self.check_complete(machine, &partitions, revision);
        }
        for partitions in state.refreshes.take() {
            let (ticket, life) = (self.ticket(), self.machines[machine].life);
            let call = Call { caller: clients::Caller::Refresh, machine, life, group: GroupId::META, read: None };
            self.start_procedure(ticket, call, async move |host| {
                read::confirm(&ReadHost { host: &host, page_bytes: PAGE_BYTES_MAX }, &partitions).await?;
                Ok(Finished::Read(ClientReply::NotApplied))
            });
        }
    }
}
