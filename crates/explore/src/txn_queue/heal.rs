//! Runs a state to its end without further faults, and checks the result.
//!
//! Invariant Q9: every request ends with resends alone, and without a fault it needs none. Nothing times out; only a
//! transaction with locks is wounded.

use mvcc::SplitState;
use txn::Coordinator;

use super::Config;
use super::replica::pairs_at;
use super::world::State;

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
            for txn in self.leaders.iter().flat_map(|leader| leader.participant.wounded()).collect::<Vec<_>>() {
                self.recover(config, txn.id)?;
                self.settle(config)?;
            }
            // One at a time, as their differing backoffs ensure.
            for (node, id) in self.coordinators.keys().copied().collect::<Vec<_>>() {
                self.drive(config, node, id, Coordinator::repeat)?;
                self.settle(config)?;
            }
        }
        if !self.is_finished() {
            return Err(format!("Q9: requests {:?} or coordinators {:?} never end", self.pending, self.coordinators));
        }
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
