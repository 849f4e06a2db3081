//! On the leader of group 0: runs the transactions that busy nodes [delegate](super::delegation) in batches.
//!
//! A batch is one transaction to the commit protocol (see [`mvcc::cross_partition::batch`]). Its requests share its
//! locks, entries and messages, so conflicts among them cost nothing.
//!
//! A lost partition must not keep the keys of unrelated requests locked. So a batch has its decision record in group 0,
//! on which every write depends anyway. Partitions that all have the same voters are lost together, and save that round
//! with parallel commit.
//!
//! A batch that is merely slow is never aborted: its requests would run alone, and delay the next one even more.
//!
//! No batch starts from [`ClusterVersion::ORDERED_TRANSACTIONS`] on.
//!
//! Invariant: a request is returned to its node only if it was never started, was skipped, or its batch was aborted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::planted::{Defect, planted};
use base::{ClusterVersion, GroupId, Index, Instant, NodeId};
use bytes::Bytes;
use mvcc::cross_partition::batch::{BatchPart, Replayed, is_batch, replay};
use mvcc::cross_partition::{Evaluation, Part};
use txn::{CommitProtocol, Entry, Footprint, Message, Prepare, Progress};

use super::Transactions;
use super::coordinators::{Client, Requester};
use super::handlers::has_responsive_leader;
use super::stalls::refuse;
use crate::group::Pace;
use crate::protocol::{BatchMessage, BatchResult, Response, Transact, TxnPart};
use crate::revision_oracle::{Authorization, authorized_at, split_authorized};
use crate::turn::Turn;

/// The most requests in a batch.
const SIZE_MAX: usize = 128;
/// The largest request. This limits the prepare of a batch to about 2 MiB, including its footprint.
const REQUEST_BYTES_MAX: usize = 8 * 1024;
/// The most undecided batches. Further requests are returned.
const RUNNING_MAX: usize = 64;
/// How long a batch waits for a partition without a reachable leader, or for the locks that this keeps held.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the leader of an absent partition has for its first report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);
/// How much longer a batch gathers requests for each undecided one beyond the first.
const BACKLOG_DELAY: Duration = Duration::from_millis(200);
const BACKLOG_DELAY_MAX: Duration = Duration::from_millis(500);

/// The node that has delegated a request, and the id that it gave it.
type Origin = (NodeId, u64);

/// One partition's part of a request.
#[derive(Debug)]
pub(super) struct RequestPart {
    group: GroupId,
    authorized: Option<Index>,
    encoded: Bytes,
    part: Part,
}

#[derive(Debug)]
struct Request {
    origin: Origin,
    parts: Vec<RequestPart>,
}

/// The batches that this node coordinates.
#[derive(Debug)]
pub(super) struct Batches {
    queue: Vec<Request>,
    pace: Pace,
    /// The requests of the undecided batches, by slot.
    running: BTreeMap<u64, Vec<Origin>>,
    next_number: u64,
    /// Whether all partitions have the same voters; `None` after a change of the topology.
    is_uniform: Option<bool>,
}

impl Batches {
    pub(super) fn new() -> Self {
        Self { queue: Vec::new(), pace: Pace::of_batches(), running: BTreeMap::new(), next_number: 0, is_uniform: None }
    }

    pub(super) const fn on_topology(&mut self) {
        self.is_uniform = None;
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.running.is_empty()
    }

    /// When the next batch is due, unless it is full before. Undecided batches usually wait for each other's locks, so
    /// the more there are, the longer it gathers requests. Otherwise small batches that take longer than the pace
    /// would never merge again.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        let behind = u32::try_from(self.running.len().saturating_sub(1)).unwrap_or(u32::MAX);
        let delay = BACKLOG_DELAY.saturating_mul(behind).min(BACKLOG_DELAY_MAX);
        self.pace.due().map(|due| due + delay)
    }

    /// Whether a batch that begins now has its decision record in group 0.
    pub(super) fn are_decided_in_group_0(&mut self, turn: &Turn) -> bool {
        can_group_0_decide(turn) && !self.is_uniform(turn) && !planted(Defect::BatchDecidedInPartitions)
    }

    fn is_uniform(&mut self, turn: &Turn) -> bool {
        *self.is_uniform.get_or_insert_with(|| has_same_voters(turn))
    }

    /// Decodes a transaction, if it can run in a batch now.
    pub(super) fn admit(&mut self, turn: &Turn, parts: &[(GroupId, Bytes)]) -> Option<Vec<RequestPart>> {
        let is_ready = |id| turn.is_absent(id) || turn.groups.leader(id).is_some() && !turn.load.refuses_writes(id);
        let are_ready = parts.iter().map(|(group, _)| *group).chain([GroupId::META]).all(is_ready);
        if are_ready { self.decode(turn, parts) } else { None }
    }

    /// Decodes a transaction, if it can run in a batch once its partitions are ready.
    pub(super) fn decode(&mut self, turn: &Turn, parts: &[(GroupId, Bytes)]) -> Option<Vec<RequestPart>> {
        let is_supported = |id: GroupId| {
            if turn.is_absent(id) {
                return can_group_0_decide(turn);
            }
            turn.groups.get(id).is_some_and(|group| group.version >= ClusterVersion::TRANSACTION_BATCHES)
        };
        let is_admitted = !are_obsolete(turn)
            && (can_group_0_decide(turn) || self.is_uniform(turn))
            && parts.iter().map(|(_, operations)| operations.len()).sum::<usize>() <= REQUEST_BYTES_MAX
            && parts.first().is_some_and(|(group, _)| *group != GroupId::META)
            && parts.is_sorted_by(|one, next| one.0 < next.0)
            && parts.iter().map(|(group, _)| *group).chain([GroupId::META]).all(is_supported);
        let decode = |(group, operations): &(GroupId, Bytes)| {
            let (authorization, encoded) = Authorization::split(operations);
            // Any change of users outdates a batch.
            if authorization.as_ref().is_some_and(Authorization::has_names) {
                return None;
            }
            let authorized = authorization.as_ref().map(Authorization::index);
            let part = Part::decode(encoded.clone()).ok().filter(Part::is_batchable)?;
            Some(RequestPart { group: *group, authorized, encoded, part })
        };
        if is_admitted { parts.iter().map(decode).collect() } else { None }
    }
}

impl Transactions {
    /// Queues a request for the next batch, or returns it.
    pub(super) fn enqueue(&mut self, turn: &mut Turn, origin: Origin, parts: &[(GroupId, Bytes)]) {
        let accepts = turn.groups.leader(GroupId::META) == Some(self.me) && self.batches.running.len() < RUNNING_MAX;
        // A request without a leader would delay all others of its batch.
        let accepts = accepts && parts.iter().all(|(group, _)| has_reachable_leader(turn, *group));
        let Some(parts) = self.batches.admit(turn, parts).filter(|_| accepts) else {
            return self.send_result(turn, origin, BatchResult::Returned);
        };
        self.batches.queue.push(Request { origin, parts });
        self.batches.pace.wait(turn.now);
        if self.batches.queue.len() == SIZE_MAX {
            self.start_batch(turn);
        }
    }

    pub(super) fn maybe_start_batch(&mut self, turn: &mut Turn) {
        if self.batches.next_deadline().is_some_and(|due| due <= turn.now) {
            self.start_batch(turn);
        }
    }

    /// Turns the queue into one transaction.
    fn start_batch(&mut self, turn: &mut Turn) {
        let Batches { queue, pace, running, next_number, .. } = &mut self.batches;
        pace.start(turn.now, queue.len());
        let requests = std::mem::take(queue);
        if requests.is_empty() || are_obsolete(turn) {
            for request in requests {
                self.send_result(turn, request.origin, BatchResult::Returned);
            }
            return;
        }
        *next_number += 1;
        running.insert(*next_number, requests.iter().map(|request| request.origin).collect());
        let parts = merge(requests);
        let transact = Transact { protocol: CommitProtocol::Parallel, may_batch: false, fails_early: false, parts };
        self.unlocated.push(Client::new(Requester::Batch(*next_number), turn.now, turn.request_deadline(), transact));
        self.must_locate = true;
    }

    /// Ends the batches that have lost a participant, so that their other requests can commit. Obsolete ones end too,
    /// because a partition vetoes them for as long as it has ordered transactions.
    pub(super) fn abort_stranded_batches(&mut self, turn: &mut Turn) {
        if self.batches.running.is_empty() {
            return;
        }
        let clients = self.coordinators.undecided_mut().chain(&mut self.unlocated);
        for batch in clients.filter(|client| matches!(client.requester, Requester::Batch(_))) {
            let is_overdue = turn.now >= batch.received + OUTAGE_TIMEOUT;
            if are_obsolete(turn) || is_overdue && batch.transact.parts.keys().any(|group| is_lost(turn, *group)) {
                batch.deadline = batch.deadline.min(turn.now);
            }
        }
    }

    /// On partition leaders: refuses the batches that wait for old locks while a partition is lost. They would keep the
    /// keys of unrelated requests locked until their timeout. Any lost partition counts, because the holder of a lock
    /// may itself wait for another transaction.
    pub(super) fn refuse_blocked_batches(&mut self, turn: &mut Turn) {
        if are_obsolete(turn) {
            return;
        }
        for group in self.active.clone() {
            let Some(site) = self.sites.get_mut(&group).filter(|site| site.leads()) else { continue };
            let mut old_locks = Vec::new();
            for (since, record) in site.known.open.values() {
                if let Progress::Open { footprint, .. } = &record.progress
                    && turn.now >= *since + OUTAGE_TIMEOUT
                {
                    old_locks.push(footprint);
                }
            }
            if old_locks.is_empty() || !is_any_partition_lost(turn) {
                continue;
            }
            let is_blocked = |part: &Prepare| {
                is_batch(&split_authorized(&part.operations).1)
                    && old_locks.iter().any(|locks| locks.conflicts(&part.footprint))
            };
            for mut part in site.participant.take_prepares(is_blocked) {
                refuse(&mut part);
                self.deliver(group, part.txn.id.node, Message::Propose(group, Entry::Prepare(part)));
            }
        }
    }

    /// Sends each request of a batch its result.
    pub(super) fn on_batch_decided(&mut self, turn: &mut Turn, number: u64, response: &Response) {
        let origins = self.batches.running.remove(&number).expect("a batch is decided once");
        if self.batches.running.is_empty() {
            self.batches.pace.finish(turn.now);
        }
        let (replayed, otherwise) = match response {
            Response::Committed { revision, evaluations } => (replay(evaluations, *revision), BatchResult::Unknown),
            Response::Aborted { .. } | Response::TimedOut | Response::Refused(_) => (None, BatchResult::Returned),
            _ => (None, BatchResult::Unknown),
        };
        let mut results = replayed.into_iter().flatten().map(|request| match request {
            Some(Replayed { revision, evaluations, .. }) => {
                BatchResult::Committed(revision, evaluations.iter().map(Evaluation::encode).collect())
            }
            None => BatchResult::Returned,
        });
        for origin in origins {
            self.send_result(turn, origin, results.next().unwrap_or_else(|| otherwise.clone()));
        }
    }

    fn send_result(&mut self, turn: &mut Turn, (node, id): Origin, result: BatchResult) {
        self.send_batch_message(turn, node, BatchMessage::Response { id, result });
    }
}

/// Whether all nodes support ordered transactions, which need no batches.
pub(super) fn are_obsolete(turn: &Turn) -> bool {
    turn.groups.supported() >= ClusterVersion::ORDERED_TRANSACTIONS
}

fn can_group_0_decide(turn: &Turn) -> bool {
    turn.groups.get(GroupId::META).is_some_and(|meta| meta.version >= ClusterVersion::BATCHES_IN_GROUP_0)
}

fn has_reachable_leader(turn: &mut Turn, group: GroupId) -> bool {
    // Only a placement table makes a node ping the leaders of partitions.
    let is_reachable = if turn.placement.is_some() {
        has_responsive_leader(turn, group)
    } else {
        turn.find_leader(group).is_some_and(|leader| leader == turn.config.id || turn.peers.is_connected(leader))
    };
    is_reachable && (!turn.is_absent(group) || turn.hints.is_current(turn.now, group))
}

/// Whether a partition has no reachable leader, although one would have had time to report.
fn is_lost(turn: &mut Turn, group: GroupId) -> bool {
    if planted(Defect::BatchTimesOut) {
        return true;
    }
    !has_reachable_leader(turn, group)
        && (!turn.is_absent(group) || turn.hints.has_searched_for(turn.now, REPORT_TIMEOUT))
}

fn is_any_partition_lost(turn: &mut Turn) -> bool {
    turn.all_partitions().into_iter().any(|group| !turn.is_retired(group) && is_lost(turn, group))
}

fn has_same_voters(turn: &Turn) -> bool {
    let mut live = turn.config.topology.rows.iter().filter(|(group, _)| !turn.is_retired(**group));
    let voters = |row: &placement::Row| row.voters().collect::<BTreeSet<_>>();
    live.next().map(|(_, row)| voters(row)).is_none_or(|first| live.all(|(_, row)| voters(row) == first))
}

/// The parts of a batch. It counts as authorized when the earliest of its requests was.
fn merge(requests: Vec<Request>) -> BTreeMap<GroupId, TxnPart> {
    let size = u8::try_from(requests.len()).expect("a batch has at most SIZE_MAX requests");
    let authorized = requests.iter().flat_map(|request| &request.parts).filter_map(|part| part.authorized).min();
    let authorized = authorized.filter(|_| !planted(Defect::BatchIgnoresAuthIndex));
    let mut groups: BTreeMap<GroupId, (Footprint, Vec<(u8, Bytes)>)> = BTreeMap::new();
    for (slot, request) in (0..size).zip(requests) {
        for RequestPart { group, encoded, part, .. } in request.parts {
            let ((footprint, slots), locks) = (groups.entry(group).or_default(), part.footprint());
            footprint.shared.extend(locks.shared);
            footprint.exclusive.extend(locks.exclusive);
            slots.push((slot, encoded));
        }
    }
    let parts = groups.into_iter().map(|(group, (mut footprint, requests))| {
        for spans in [&mut footprint.shared, &mut footprint.exclusive] {
            spans.sort_unstable();
            spans.dedup();
        }
        footprint.shared.retain(|span| footprint.exclusive.binary_search(span).is_err());
        let encoded = BatchPart { size, is_padded: false, requests }.encode();
        let operations = authorized.map(|index| authorized_at(index, &encoded)).unwrap_or(encoded);
        (group, TxnPart { footprint, operations })
    });
    parts.collect()
}
