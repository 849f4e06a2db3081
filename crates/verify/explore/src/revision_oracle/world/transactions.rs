//! The transactions of the model, which groups 1 and 2 name to the oracle.
//!
//! Each prepare counts as a write that begins when it reaches its leader, so R1 to R5 apply to it. In a search with one
//! partition, group 2 has no log: its names simply appear at the oracle, which saves most states.

use std::collections::{BTreeMap, BTreeSet};

use base::{Ballot, GroupId, NodeId, Revision};
use node::revision_oracle::{Action, Confirmer, Message, Name, Order};
use txn::TxnId;

use super::{Config, Situation, State, group_id, id_of};

/// The leader of group 2, if that has no log.
pub(super) const OUTSIDER: NodeId = NodeId(8);
const PARTICIPANTS: [usize; 2] = [1, 2];

/// What has happened to the transactions, which are numbered from 0.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Transactions {
    /// The prepares that have arrived: the transaction, the group, and the ballot of the receiver.
    arrived: BTreeSet<(u8, usize, Ballot)>,
    /// The transaction of each write that is a prepare.
    of_write: BTreeMap<u8, u8>,
    /// The first revision that each has been issued.
    revisions: BTreeMap<u8, Revision>,
}

impl Transactions {
    fn has_arrived(&self, txn: u8, group: usize) -> bool {
        self.arrived.iter().any(|arrived| (arrived.0, arrived.1) == (txn, group))
    }
}

/// What happens to one participant of a transaction at a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::revision_oracle) struct TxnStep {
    pub(super) node: usize,
    txn: u8,
    group: usize,
    kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// The prepare reaches the group's leader of this ballot.
    Prepare(Ballot),
    /// The name from [`OUTSIDER`] reaches the oracle's leader of this ballot.
    OutsideName(Ballot),
    /// The coordinator resends the prepare.
    NameAgain,
    /// The coordinator reports that the other participant has a revision.
    Expect,
}

impl TxnStep {
    pub(super) fn describe(self) -> String {
        let what = match self.kind {
            Kind::Prepare(_) => "admits",
            Kind::OutsideName(_) => "receives the name of",
            Kind::NameAgain => "is to repeat the name of",
            Kind::Expect => "expects the revision of",
        };
        format!("{} {what} transaction {} in {}", id_of(self.node), self.txn, group_id(self.group))
    }
}

impl State {
    /// The possible steps of transactions at a node. Every leadership may receive each prepare once.
    pub(super) fn transaction_steps(&self, config: &Config, node: usize) -> Vec<TxnStep> {
        let mut steps = Vec::new();
        for (txn, group) in (0..config.transactions).flat_map(|txn| PARTICIPANTS.map(|group| (txn, group))) {
            let has_log = group < self.groups.len();
            let Some(leader) = self.groups[if has_log { group } else { 0 }].led_on_by(id_of(node)) else { continue };
            let mut add = |kind| steps.push(TxnStep { node, txn, group, kind });
            if !self.transactions.arrived.contains(&(txn, group, leader.ballot)) {
                add(if has_log { Kind::Prepare(leader.ballot) } else { Kind::OutsideName(leader.ballot) });
            } else if has_log && self.left.reminders > 0 && !self.nodes[node].clock.is_idle() {
                add(Kind::NameAgain);
                if self.transactions.revisions.contains_key(&txn) {
                    add(Kind::Expect);
                }
            }
        }
        steps
    }

    pub(super) fn take_transaction_step(&mut self, step: TxnStep, actions: &mut Vec<Action<u8, u8>>) {
        let TxnStep { node, txn, group, kind } = step;
        let id = TxnId { node: OUTSIDER, number: txn.into() };
        let name = Name { group: group_id(group), id, participants: PARTICIPANTS.len() as u64 };
        let oracle = &mut self.nodes[node].clock;
        match kind {
            Kind::Prepare(ballot) => {
                self.transactions.arrived.insert((txn, group, ballot));
                let write = self.ledger.begin_write();
                self.transactions.of_write.insert(write, txn);
                oracle.write_named(name, write);
            }
            Kind::OutsideName(ballot) => {
                self.transactions.arrived.insert((txn, group, ballot));
                let confirmer = Confirmer::Requester;
                let request =
                    Message::Request { number: 0, shares: Vec::new(), since: None, confirmer, names: vec![name] };
                oracle.receive(OUTSIDER, request, false, actions);
            }
            Kind::NameAgain => self.left.reminders -= u8::from(oracle.name_again(name.group, id)),
            Kind::Expect => self.left.reminders -= u8::from(oracle.expect_revision(name.group, id)),
        }
    }

    /// Checks R1 and R7 for the revisions that the oracle sends.
    pub(super) fn on_ordered(&mut self, orders: &[Order]) -> Result<(), String> {
        for &Order { group, id, revision } in orders {
            let txn = u8::try_from(id.number).expect("few transactions");
            if !PARTICIPANTS.iter().all(|group| self.transactions.has_arrived(txn, *group)) {
                return Err(format!("R7: transaction {txn} gets revision {revision}, but a participant lacks it"));
            }
            // The other participant is sent the same revisions.
            if group == GroupId(1) {
                let count = PARTICIPANTS.len() as u64;
                self.ledger.allocate(Revision(revision.0.saturating_sub_unsigned(count)), count)?;
            }
            if *self.transactions.revisions.entry(txn).or_insert(revision) != revision {
                self.see(Situation::OrderedTwice);
            }
        }
        Ok(())
    }

    /// Checks R8 for a write that is appended with a revision, or vetoed.
    pub(super) fn on_outcome(&mut self, config: &Config, write: u8, revision: Option<Revision>) -> Result<(), String> {
        let Some(&txn) = self.transactions.of_write.get(&write) else { return Ok(()) };
        self.see(if revision.is_some() { Situation::Prepared } else { Situation::Vetoed });
        match revision {
            _ if !config.is_faultless => Ok(()),
            None => Err(format!("R8: transaction {txn} is vetoed")),
            Some(revision) if revision == self.transactions.revisions[&txn] => Ok(()),
            Some(revision) => Err(format!("R8: transaction {txn} uses {revision}, which is not its first revision")),
        }
    }

    /// Checks R8 and R9 after a step of a search without faults.
    pub(super) fn check_progress(&self, config: &Config) -> Result<(), String> {
        if self.ledger.revisions_requested() > u64::from(config.budget.writes - self.left.writes) {
            return Err("R8: a write needs a second request".to_owned());
        }
        if !self.net.is_empty() || self.possible(config).iter().any(super::Step::is_inevitable) {
            return Ok(());
        }
        let Transactions { of_write, .. } = &self.transactions;
        let lacks_prepare = |txn: &u8| PARTICIPANTS.iter().any(|group| !self.transactions.has_arrived(*txn, *group));
        for (at, node) in self.nodes.iter().enumerate() {
            let mut oracle = node.clock.clone();
            oracle.take_writes(|write| of_write.get(write).is_some_and(lacks_prepare));
            if !oracle.is_idle() {
                return Err(format!("R9: something waits for ever at {}", id_of(at)));
            }
        }
        Ok(())
    }
}
