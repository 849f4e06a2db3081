//! Cross-partition transactions on a node. The crate `txn` has the protocol; this module supplies its messages, its
//! revisions and its timers.
//!
//! - `site`: one partition on this node, with its locks and transaction records.
//! - `coordinators`: the transactions that this node coordinates, for its clients or in place of another node.
//! - `handlers`: drives both.
//! - `recovery`: ends abandoned transactions, and deletes the records of finished ones.
//! - `unapplied`: keeps repeated requests out of the log.
//! - `view`, `counts`: reports and metrics for operators.
//!
//! ```text
//!  client ─Transact─► coordinator ──prepare──► leader of each partition: locks ─► revision ─► log ─► state machine
//!                          ◄───────────────────── votes ────────────────── Event::TransactionsChanged ◄──┘
//! ```
//!
//! Invariant: nothing here needs to be durable. If this node fails, the partition leaders recover its transactions.

mod coordinators;
mod counts;
mod handlers;
mod planted;
mod recovery;
mod site;
mod unapplied;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{Fault, GroupId, Instant, NodeId, Revision};
use txn::{Age, To, TxnId};

use super::oracle_driver::Write;
use coordinators::{Client, Coordinators};
pub use counts::TxnCounts;
use site::Site;

/// The coordinators and participants on a node.
#[derive(Debug)]
pub(crate) struct Transactions {
    me: NodeId,
    sites: BTreeMap<GroupId, Site>,
    /// The partitions in which a request holds locks or waits for them.
    active: BTreeSet<GroupId>,
    coordinators: Coordinators,
    /// Transactions that start when the oracle is reachable. Nothing was sent yet, so they are certainly not applied.
    parked: VecDeque<Client>,
    /// Transactions of this node that acquired locks after it had stopped coordinating them.
    orphans: BTreeMap<TxnId, Instant>,
    outbox: VecDeque<(To, txn::Message)>,
    /// Effects of participants that are yet to be carried out, each with its partition.
    participant_effects: Vec<(GroupId, txn::participant::Effect<Write>)>,
    /// The number of requests that had to wait for locks.
    waits: u64,
    next_number: u64,
    /// The highest revision at which a transaction is known to have prepared.
    newest: Revision,
    /// A leader or a connection changed, so messages in flight may be lost.
    must_resend: bool,
    /// When to look next for records that can be deleted.
    forget_at: Instant,
}

impl Transactions {
    /// The node has never used a transaction number from `first_number` on.
    pub(super) fn new(me: NodeId, partitions: impl Iterator<Item = GroupId>, first_number: u64, now: Instant) -> Self {
        Self {
            me,
            sites: partitions.map(|group| (group, Site::new(group, now))).collect(),
            active: BTreeSet::new(),
            coordinators: Coordinators::default(),
            parked: VecDeque::new(),
            orphans: BTreeMap::new(),
            outbox: VecDeque::new(),
            participant_effects: Vec::new(),
            waits: 0,
            next_number: first_number,
            newest: Revision(1),
            must_resend: false,
            forget_at: now,
        }
    }

    fn new_id(&mut self) -> TxnId {
        self.next_number += 1;
        TxnId { node: self.me, number: self.next_number }
    }

    /// The priority of a new request in lock conflicts.
    fn new_age(&mut self) -> Age {
        Age { begin: self.newest, id: self.new_id() }
    }

    /// The active partitions that this node leads.
    fn led_sites(&self) -> impl Iterator<Item = &Site> {
        self.active.iter().filter_map(|group| self.sites.get(group)).filter(|site| site.leads())
    }

    /// The nodes that coordinate the open transactions of the partitions that this node leads.
    pub(super) fn open_coordinators(&self) -> impl Iterator<Item = NodeId> {
        self.led_sites().flat_map(|site| site.open.keys()).map(|id| id.node)
    }

    pub(super) fn resend(&mut self) {
        self.must_resend = true;
    }

    /// Whether anything here has a deadline.
    pub(super) fn has_waiters(&self) -> bool {
        !self.coordinators.is_empty() || !self.active.is_empty() || !self.orphans.is_empty() || !self.parked.is_empty()
    }

    pub(super) fn waits_for_apply(&self) -> bool {
        !self.coordinators.is_empty() || self.led_sites().next().is_some()
    }
}

/// A site's records are an in-memory copy of the state machine's, so a fault in them is a bug.
fn expect_readable<T>(result: Result<T, Fault>) -> T {
    result.unwrap_or_else(|fault| panic!("cannot read the in-memory transaction records: {fault}"))
}
