//! Everything that a node needs only when the cluster has several partitions.
//!
//! - `oracle_driver`: gets revisions from the leader of group 0 for writes and cross-partition reads.
//! - `oracle_timers`: resends and spaces its requests.
//! - `transactions`: cross-partition transactions, and the admission of writes beside them.
//! - `read_gate`: reads wait for the open transactions that may write their keys.
//! - `lease_copies`: leases with keys in several partitions.
//! - `quiescence`: idle partitions stop their heartbeats.
//! - `colocation`: partitions follow the membership and the leader of group 0.
//! - `holders`: the messages about partitions that a node does not hold.
//!
//! A write to a partition is admitted in `transactions`, gets its revision in `oracle_driver`, and is then appended.
//!
//! Invariant: within a turn, the writes that have their revisions are appended first, then the outcomes of
//! transactions, and only then are new revisions requested. So an outcome waits for no request that began after it
//! arrived.

mod colocation;
mod holders;
mod lease_copies;
mod oracle_driver;
mod oracle_timers;
mod quiescence;
mod read_gate;
mod transactions;

use base::{GroupId, Instant};

use crate::group::{Group, Groups, Queued};
use crate::revision_oracle::Allocator;
use crate::turn::Turn;
use colocation::Colocation;
use holders::Reports;
use lease_copies::LeaseCopies;
use oracle_driver::OracleDriver;
pub(crate) use oracle_driver::{Write, decisions};
use quiescence::Quiescence;
use transactions::Transactions;
pub use transactions::TxnCounts;

/// The parts of a node that has several partitions.
#[derive(Debug)]
pub(crate) struct Partitioned {
    pub(crate) oracle: OracleDriver,
    pub(crate) transactions: Transactions,
    pub(crate) lease_copies: LeaseCopies,
    pub(crate) quiescence: Quiescence,
    pub(crate) colocation: Colocation,
    pub(crate) reports: Reports,
}

impl Partitioned {
    /// Builds the parts from the node's current groups. Nothing here depends on the node being new.
    pub(crate) fn new(turn: &mut Turn, allocator: Allocator) -> Self {
        // The next turn visits every group to learn its leadership.
        turn.groups.update_all(|_| true);
        let partitions = || turn.groups.partitions().map(|group| group.id);
        let (groups, first_number) = (turn.groups.iter().map(|group| group.id), turn.config.seed >> 1);
        Self {
            oracle: OracleDriver::new(&turn.groups, allocator, first_number),
            transactions: Transactions::new(&turn.config, groups, first_number, Instant::default()),
            lease_copies: LeaseCopies::new(partitions()),
            quiescence: Quiescence::default(),
            colocation: Colocation::new(&turn.config),
            reports: Reports::default(),
        }
    }

    /// The topology has changed, so other partitions may be absent now.
    pub(crate) fn follow_table(&mut self, turn: &mut Turn) {
        if turn.placement.is_none() {
            return;
        }
        if self.transactions.become_placed() {
            // The table chooses the leaders from now on, and priorities would undo that.
            turn.groups.update_all(|group| group.id != GroupId::META && group.replica.clear_leader_priority());
        }
        // A split may have ended, so that its targets exist or its source accepts lease copies again.
        self.transactions.on_topology();
        self.lease_copies.resend();
    }

    /// The node has started a new replica of a partition.
    pub(crate) fn add_partition(&mut self, turn: &mut Turn, id: GroupId) {
        let group = turn.groups.get(id).expect("the group was just started");
        self.oracle.add_partition(group);
        self.transactions.add_partition(turn.now, id);
        self.lease_copies.add_partition(id);
        self.colocation.elect_first_leader(turn, id);
    }

    /// The node has dropped its replica of a partition. Refuses the requests that waited for it.
    pub(crate) fn remove_partition(&mut self, turn: &mut Turn, group: &Group) {
        let id = group.id;
        self.quiescence.on_role(group, false, &turn.peers, &mut turn.effects);
        let unadmitted = self.transactions.remove_partition(id);
        self.oracle.remove_partition(turn, id, unadmitted);
        self.lease_copies.remove_partition(turn, id);
    }

    /// Advances revisions and transactions. Returns the client writes that this node cannot append.
    pub(crate) fn advance(&mut self, turn: &mut Turn) -> Vec<(GroupId, Queued)> {
        let Self { oracle, transactions, .. } = self;
        let mut returned = Vec::new();
        oracle.follow_leaderships(turn, transactions, &mut returned);
        oracle.run_actions(turn, transactions, &mut returned);
        transactions.advance(turn, oracle);
        oracle.request_revisions(turn);
        oracle.run_actions(turn, transactions, &mut returned);
        oracle.confirm_leaderships(turn);
        oracle.extend_range(turn);
        oracle.release_reads(turn);
        returned
    }

    /// Runs once, after the last batch of a turn.
    pub(crate) fn finish_turn(&mut self, turn: &mut Turn) {
        self.colocation.compare_members(turn);
        self.quiescence.report_awake(turn);
        self.reports.send(turn, self.transactions.newest());
    }

    /// Times out requests, resends what got no response, and recovers abandoned transactions.
    pub(crate) fn expire(&mut self, turn: &mut Turn) {
        self.oracle.expire(turn, &mut self.transactions);
        self.transactions.expire(turn);
        self.transactions.detect_stalls(turn, &mut self.oracle);
    }

    /// The role, the leader or the ballot of a group has changed.
    pub(crate) fn on_status_changed(&mut self, turn: &mut Turn, id: GroupId) {
        if id == GroupId::META {
            self.quiescence.check_contact(turn, &self.colocation);
        } else if let Some(group) = turn.groups.get(id) {
            self.quiescence.on_role(group, group.replica.is_leader(), &turn.peers, &mut turn.effects);
        }
        self.reports.on_status_changed(turn, id);
        self.resend();
    }

    /// Messages in flight may be lost, so the next round resends them.
    pub(crate) fn resend(&mut self) {
        self.oracle.resend();
        self.transactions.resend();
        self.lease_copies.resend();
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.oracle.has_waiters() || self.transactions.has_waiters() || self.lease_copies.is_busy()
    }

    pub(crate) fn waits_for_apply(&self, groups: &Groups) -> bool {
        self.oracle.waits_for_apply()
            || self.transactions.waits_for_apply()
            || self.lease_copies.is_busy() && groups.awake().any(|group| group.applied < group.handed)
    }

    pub(crate) fn next_deadline(&self, turn: &Turn) -> Option<Instant> {
        let contact = self.quiescence.next_deadline(&turn.peers);
        let deadlines =
            [self.oracle.next_deadline(), contact, turn.hints.next_deadline(), self.lease_copies.next_deadline()];
        deadlines.into_iter().flatten().chain(self.transactions.finishes_deadline()).min()
    }
}
