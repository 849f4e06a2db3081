//! Cross-partition transactions on a node. The crate `txn` has the protocol; this module supplies its messages, its
//! revisions and its timers.
//!
//! - `site`: one partition on this node, with its participant; `records`: its transaction records.
//! - `coordinators`: the transactions that this node coordinates, for its clients or in place of another node.
//! - `handlers`: drives both.
//! - `finish_batching`: appends outcomes together with the next prepares.
//! - `recovery`: ends abandoned transactions.
//! - `space`: declines the parts for which this node may lack space.
//! - `stalls`: keeps the ends of leases from waiting for those that cannot be ended.
//! - `forgetting`: deletes the records of finished ones.
//! - `unapplied`: keeps repeated requests out of the log.
//! - `view`, `counts`: reports and metrics for operators.
//!
//! ```text
//!  client ─Transact─► coordinator ──prepare──► leader of each partition: admit ─► revision ─► log ─► state machine
//!                          ◄───────────────────── votes ────────────────── Event::TransactionsChanged ◄──┘
//! ```
//!
//! Invariant: nothing here needs to be durable. If this node fails, the partition leaders recover its transactions.

mod coordinators;
mod counts;
mod finish_batching;
mod forgetting;
mod handlers;
mod records;
mod recovery;
mod site;
mod space;
mod stalls;
mod unapplied;
mod view;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use base::{GroupId, Instant, NodeId, Revision};
use txn::{Age, To, TxnId};

use super::oracle_driver::Write;
use crate::config::NodeConfig;
use crate::turn::Turn;
use coordinators::{Client, Coordinators};
pub use counts::TxnCounts;
use finish_batching::Finishes;
use forgetting::Expired;
use site::Site;
use space::SpareSpace;
pub(super) use stalls::ELECTIONS_AWAITED;

/// The coordinators and participants on a node.
#[derive(Debug)]
pub(crate) struct Transactions {
    me: NodeId,
    /// Whether there is a placement table, under which a coordinator may hold none of the participants.
    is_placed: bool,
    /// The groups of which this node has a replica, even one that counts as absent. Group 0 has only the decision
    /// records of the batches in old logs.
    sites: BTreeMap<GroupId, Site>,
    /// The partitions in which a request waits for admission, or a transaction is open while this node leads.
    active: BTreeSet<GroupId>,
    coordinators: Coordinators,
    /// Transactions that start when the oracle is reachable. Nothing was sent yet, so they are certainly not applied.
    parked: VecDeque<Client>,
    /// Transactions that start when the leaders of their partitions are known. They are not applied either.
    unlocated: Vec<Client>,
    /// A leader has appeared or time has passed, so some of those may be able to start.
    must_locate: bool,
    /// Transactions that voted after their node had stopped coordinating them.
    orphans: BTreeMap<TxnId, Instant>,
    /// The partitions that have refused a joint end of leases because of a stalled transaction.
    stalled: Vec<GroupId>,
    outbox: VecDeque<(To, txn::Message)>,
    /// Effects of participants that are yet to be carried out, each with its partition.
    participant_effects: Vec<(GroupId, txn::participant::Effect<Write>)>,
    finishes: Finishes,
    pub(crate) space: SpareSpace,
    /// The number of requests that had to wait for conflicting transactions.
    waits: u64,
    next_number: u64,
    /// The revision at which new transactions begin. It is at least the highest at which one is known to have prepared,
    /// and above the floor of every partition that this node has heard from.
    newest: Revision,
    /// A leader or a connection changed, so messages in flight may be lost.
    must_resend: bool,
    /// When to look next for records that can be deleted.
    forget_at: Instant,
    /// The transactions whose records are due for deletion in partitions that this node leads.
    expired: BTreeMap<TxnId, Expired>,
}

impl Transactions {
    /// The node has never used a transaction number from `first_number` on.
    pub(super) fn new(
        config: &NodeConfig,
        groups: impl Iterator<Item = GroupId>,
        first_number: u64,
        now: Instant,
    ) -> Self {
        Self {
            me: config.id,
            is_placed: !config.topology.rows.is_empty(),
            sites: groups.map(|group| (group, Site::new(group, now))).collect(),
            active: BTreeSet::new(),
            coordinators: Coordinators::default(),
            parked: VecDeque::new(),
            unlocated: Vec::new(),
            must_locate: false,
            orphans: BTreeMap::new(),
            stalled: Vec::new(),
            outbox: VecDeque::new(),
            participant_effects: Vec::new(),
            finishes: Finishes::None,
            space: SpareSpace::default(),
            waits: 0,
            next_number: first_number,
            newest: Revision(1),
            must_resend: false,
            forget_at: now,
            expired: BTreeMap::new(),
        }
    }

    /// The cluster has a placement table. Returns whether that is new.
    pub(super) fn become_placed(&mut self) -> bool {
        let is_new = !std::mem::replace(&mut self.is_placed, true);
        if is_new {
            self.anticipate_floor(self.sites.values().map(|site| site.known.last_begin).max().unwrap_or_default());
        }
        is_new
    }

    /// The node follows a newer topology, which may have the partitions that a transaction waits for.
    pub(super) const fn on_topology(&mut self) {
        self.must_locate = true;
    }

    pub(super) fn add_partition(&mut self, now: Instant, group: GroupId) {
        self.sites.insert(group, Site::new(group, now));
    }

    /// Drops the site of a partition, and returns the writes that waited for admission. Coordinators resend their
    /// prepares to the next leader.
    pub(super) fn remove_partition(&mut self, group: GroupId) -> Vec<Write> {
        self.active.remove(&group);
        self.sites.remove(&group).map_or_default(|mut site| site.participant.take_writes(|_| true))
    }

    /// The site of a partition, unless that is absent.
    fn held_site(&self, turn: &Turn, group: GroupId) -> Option<&Site> {
        self.sites.get(&group).filter(|_| !turn.is_absent(group))
    }

    /// The sites of the partitions that are not absent.
    fn held_sites(&self, turn: &Turn) -> impl Iterator<Item = &Site> {
        self.sites.iter().filter(|(group, _)| !turn.is_absent(**group)).map(|(_, site)| site)
    }

    /// The keys of a partition that open transactions may still write at or below `revision`.
    pub(super) fn open_writes(&self, group: GroupId, revision: Revision) -> txn::OpenWrites {
        let site = self.sites.get(&group).expect("a partition of this node");
        txn::OpenWrites::of_records(revision, site.known.open.values().map(|(_, record)| &**record))
    }

    pub(super) const fn newest(&self) -> Revision {
        self.newest
    }

    /// A peer has reported the partitions that it leads, and its own `newest`.
    pub(super) fn on_leaders(&mut self, newest: Revision) {
        self.newest = self.newest.max(newest);
        self.must_locate = true;
    }

    /// A partition here has a record of a transaction, whose `begin` becomes its floor when the record is deleted. A
    /// coordinator without a replica does not see that happen, so the reports of this node anticipate it.
    fn anticipate_floor(&mut self, begin: Revision) {
        if self.is_placed {
            self.newest = self.newest.max(Revision(begin.0.saturating_add(1)));
        }
    }

    fn new_id(&mut self) -> TxnId {
        self.next_number += 1;
        TxnId { node: self.me, number: self.next_number }
    }

    /// The priority of a new request in conflicts.
    fn new_age(&mut self) -> Age {
        Age { begin: self.newest, id: self.new_id() }
    }

    /// The active partitions that this node leads.
    fn led_sites(&self) -> impl Iterator<Item = &Site> {
        self.active.iter().filter_map(|group| self.sites.get(group)).filter(|site| site.leads())
    }

    /// The nodes that coordinate the open transactions of the partitions that this node leads.
    pub(crate) fn open_coordinators(&self) -> impl Iterator<Item = NodeId> {
        self.led_sites().flat_map(|site| site.known.open.keys()).map(|id| id.node)
    }

    pub(super) fn resend(&mut self) {
        self.must_resend = true;
        self.must_locate = true;
    }

    /// Whether anything here has a deadline.
    pub(super) fn has_waiters(&self) -> bool {
        let is_starting = !self.parked.is_empty() || !self.unlocated.is_empty();
        is_starting || !self.coordinators.is_empty() || !self.active.is_empty() || !self.orphans.is_empty()
    }

    pub(super) fn waits_for_apply(&self) -> bool {
        !self.coordinators.is_empty() || self.led_sites().next().is_some()
    }
}
