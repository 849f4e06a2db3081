//! Transactions over several partitions, as a node takes part in them. The protocol is that of the crate `txn`; here it
//! gets its messages, its revisions and its time.
//!
//! - `site`: a partition on this node: locks, and what is known about its transactions.
//! - `coordinators`: transactions that this node brings to their end, for its clients or in place of somebody else.
//! - `handlers`: how a node drives both.
//! - `recovery`: ends transactions that nobody looks after, and forgets those that are over.
//! - `unapplied`: keeps repeated requests out of the log.
//! - `view`, `counts`: tell operators about them.
//!
//! ```text
//!  client ─Transact─► coordinator ──prepare──► leader of each partition: locks ─► clock ─► log ─► state machine
//!                          ◄───────────────────── votes ─────────────── Event::TransactionsChanged ◄──┘
//! ```
//!
//! Invariant: nothing here has to last. What is lost with this node is taken up by the leaders of the partitions.

mod coordinators;
mod counts;
mod handlers;
mod recovery;
mod site;
mod unapplied;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{GroupId, Instant, NodeId, Revision};
use bytes::Bytes;
use txn::participant::Effect as Wanted;
use txn::{Age, CommitProtocol, Footprint, To, TxnId};

use coordinators::{Client, Coordinators};
use site::Site;

use crate::partitioned::oracle_driver::Write;
pub use counts::TxnCounts;
pub use view::{TxnAtLeader, TxnCourse, TxnPartView, TxnProgress, TxnQuery, TxnSteps, TxnView};

/// One partition's part of a client's transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnPart {
    /// What it locks.
    pub footprint: Footprint,
    /// What it does, as [`mvcc::cross_partition::Part`] writes it.
    pub operations: Bytes,
}

impl From<&mvcc::cross_partition::Part> for TxnPart {
    fn from(part: &mvcc::cross_partition::Part) -> Self {
        Self { footprint: part.footprint(), operations: part.encode() }
    }
}

/// A transaction over several partitions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transact {
    /// How its decision is written down.
    pub protocol: CommitProtocol,
    /// What each partition does.
    pub parts: BTreeMap<GroupId, TxnPart>,
}

/// A node's part in transactions.
#[derive(Debug)]
pub(crate) struct Transactions {
    me: NodeId,
    sites: BTreeMap<GroupId, Site>,
    /// The partitions in which somebody holds locks or waits.
    lively: BTreeSet<GroupId>,
    coordinators: Coordinators,
    /// Transactions that begin as soon as the clock can be asked. Nothing is sent yet, so they are surely not done.
    parked: VecDeque<Client>,
    /// Transactions of this node that it does not look after any more, and that have just got locks.
    orphans: BTreeMap<TxnId, Instant>,
    /// On their way.
    messages: VecDeque<(To, txn::Message)>,
    /// What participants want to have done, each in its partition.
    wanted: Vec<(GroupId, Wanted<Write>)>,
    /// Requests that had to wait for locks.
    waits: u64,
    next_number: u64,
    /// The newest revision at which anything prepared, as far as it is known here.
    newest: Revision,
    /// A leader or a connection changed: what is under way may be lost.
    is_interrupted: bool,
    /// When it is looked for what may be forgotten.
    forget_at: Instant,
}

impl Transactions {
    /// `first_number`: the node never used one from there on.
    pub(crate) fn new(me: NodeId, partitions: impl Iterator<Item = GroupId>, first_number: u64, now: Instant) -> Self {
        Self {
            me,
            sites: partitions.map(|group| (group, Site::new(group, now))).collect(),
            lively: BTreeSet::new(),
            coordinators: Coordinators::default(),
            parked: VecDeque::new(),
            orphans: BTreeMap::new(),
            messages: VecDeque::new(),
            wanted: Vec::new(),
            waits: 0,
            next_number: first_number,
            newest: Revision(1),
            is_interrupted: false,
            forget_at: now,
        }
    }

    /// A name that was never used before.
    fn new_id(&mut self) -> TxnId {
        self.next_number += 1;
        TxnId { node: self.me, number: self.next_number }
    }

    /// The place of a new request among others.
    fn new_age(&mut self) -> Age {
        Age { begin: self.newest, id: self.new_id() }
    }

    /// What is under way may be lost: the next turn says it again.
    pub(crate) fn interrupt(&mut self) {
        self.is_interrupted = true;
    }

    /// Whether something here has a deadline.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.coordinators.is_empty() || !self.lively.is_empty() || !self.orphans.is_empty() || !self.parked.is_empty()
    }

    /// Whether somebody waits for more to be applied.
    pub(crate) fn waits_for_apply(&self) -> bool {
        !self.coordinators.is_empty() || self.lively.iter().any(|group| self.sites[group].leads())
    }
}
