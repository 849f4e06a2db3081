//! Runs a state to its end without further faults, and checks the result.
//!
//! | | invariant |
//! |---|---|
//! | Q9 | every request ends with resends and the recovery of abandoned attempts; without a fault it needs neither |
//! | Q12 | while one partition has no quorum, the others finish their records; only three-phase commit promises that |

use mvcc::SplitState;
use txn::{Coordinator, TxnId};

use super::clients::COORDINATOR;
use super::replica::pairs_at;
use super::world::State;
use super::{Config, Situation};

const ROUNDS_MAX: usize = 30;

impl State {
    pub(super) fn heal(&mut self, config: &Config) -> Result<(), String> {
        self.settle(config)?;
        // The coordinator itself may need one to stop, if the report of an end overtakes the complete vote.
        if !self.has_faults && !self.is_idle() {
            return Err(format!("Q9: without a fault, records or the requests {:?} wait for a resend", self.pending));
        }
        for _ in 0..ROUNDS_MAX {
            self.withdraw_abandoned();
            if self.is_finished() {
                break;
            }
            self.retry(config)?;
        }
        if !self.is_finished() {
            return Err(format!("Q9: requests {:?} or coordinators {:?} never end", self.pending, self.coordinators));
        }
        let replicas = self.leaders.each_ref().map(|leader| &leader.replica);
        config.memos.checked.get(&(&self.history, replicas), || self.check_stores(config))
    }

    /// Lets the other partitions finish their records while one has no quorum. All clients time out meanwhile.
    pub(super) fn finish_without(&mut self, config: &Config, partition: usize) -> Result<(), String> {
        self.unavailable = Some(partition);
        self.see(!self.open_records().is_empty(), Situation::OpenAtOutage);
        self.settle(config)?;
        for _ in 0..ROUNDS_MAX {
            if self.open_records().is_empty() {
                self.unavailable = None;
                return Ok(());
            }
            for (node, id) in self.coordinators.keys().copied().collect::<Vec<_>>() {
                if node == COORDINATOR {
                    self.time_out(config, id)?;
                }
            }
            self.settle(config)?;
            self.retry(config)?;
        }
        Err(format!("Q12: {:?} stay open without partition {partition}", self.open_records()))
    }

    fn open_records(&self) -> Vec<TxnId> {
        self.available().flat_map(|(_, leader)| leader.replica.open()).map(|record| record.txn.id).collect()
    }

    /// Does what the timers of coordinators and leaders do. One runs at a time, as their differing backoffs ensure.
    fn retry(&mut self, config: &Config) -> Result<(), String> {
        for id in self.abandoned.clone() {
            if self.needs_recovery(id) {
                self.see(true, Situation::Abandoned);
                self.recover(config, id)?;
                self.settle(config)?;
            }
        }
        for (node, id) in self.coordinators.keys().copied().collect::<Vec<_>>() {
            self.drive(config, node, id, Coordinator::repeat)?;
            self.settle(config)?;
        }
        Ok(())
    }

    /// Whether a leader waits for a transaction that nobody resolves.
    fn needs_recovery(&self, id: TxnId) -> bool {
        let is_awaited = self.available().any(|(_, leader)| {
            leader.replica.open().any(|record| record.txn.id == id && record.decided().is_none())
                || leader.participant.queued().any(|txn| txn.id == id)
        });
        is_awaited && self.coordinators.keys().all(|(_, running)| *running != id)
    }

    fn check_stores(&self, config: &Config) -> Result<(), String> {
        let mut pairs = Vec::new();
        for store in self.leaders.iter().map(|leader| &leader.replica.store) {
            let state = store.state();
            if state.ahead > 0 || matches!(state.split, SplitState::Sealed(_, seal) if !seal.is_drained) {
                return Err(format!("Q9: a store without open records stays at {state:?}"));
            }
            pairs.extend(pairs_at(store, state.revision)?);
        }
        self.history.check(config, &pairs)
    }

    fn settle(&mut self, config: &Config) -> Result<(), String> {
        while let Some(&step) = self.progress(config).first() {
            self.take(config, step)?;
        }
        Ok(())
    }

    /// A partition stores no abort below its floor, so such a name stays until the node notices that nobody awaits it.
    fn withdraw_abandoned(&mut self) {
        for partition in 0..self.leaders.len() {
            if self.leaders[partition].named.is_empty() {
                continue;
            }
            let leader = &mut *self.leaders[partition];
            for (id, (part, _)) in &leader.named {
                let is_awaited = self.coordinators.keys().any(|(_, running)| running == id);
                if part.txn.begin <= leader.replica.known.floor && !is_awaited {
                    leader.participant.withdraw(part);
                }
            }
            self.react(partition, Vec::new());
        }
    }

    fn is_finished(&self) -> bool {
        self.is_idle() && self.coordinators.is_empty()
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.leaders.iter().all(|leader| leader.participant.is_idle())
    }
}
