//! The faults that wait for a step of a move or of a split, and the count of the faults that had an effect.

use std::collections::{BTreeMap, VecDeque};

use crate::elastic::MoveStep;
use crate::fault::FaultKind;
use crate::growth::SplitStep;
use crate::plan::Plan;

/// The progress of a plan's faults. The network and each machine keep the faults that are active on them.
pub(super) struct FaultState {
    /// Faults planned and faults that had an effect, by kind.
    effects: BTreeMap<FaultKind, (u64, u64)>,
    /// The steps of moves at which a crash is pending, each with its downtime.
    move_crashes: BTreeMap<MoveStep, u64>,
    /// The positions in the plan of the faults that wait for a step of a split. Each occurrence of a step takes one.
    split_faults: BTreeMap<SplitStep, VecDeque<usize>>,
}

impl FaultState {
    pub(super) fn new(plan: &Plan) -> Self {
        let mut effects = BTreeMap::<_, (u64, u64)>::new();
        plan.faults.iter().for_each(|planned| effects.entry(planned.fault.kind()).or_default().0 += 1);
        Self { effects, move_crashes: BTreeMap::new(), split_faults: BTreeMap::new() }
    }

    /// A fault of this kind made a difference.
    pub(super) fn had_effect(&mut self, kind: FaultKind) {
        self.effects.entry(kind).or_default().1 += 1;
    }

    /// Whether a fault of this kind is planned, or had an effect.
    pub(super) fn includes(&self, kind: FaultKind) -> bool {
        self.effects.contains_key(&kind)
    }

    pub(super) fn into_effects(self) -> BTreeMap<FaultKind, (u64, u64)> {
        self.effects
    }

    pub(super) fn add_move_crash(&mut self, step: MoveStep, down_us: u64) {
        self.move_crashes.insert(step, down_us);
    }

    pub(super) fn has_move_crashes(&self) -> bool {
        !self.move_crashes.is_empty()
    }

    pub(super) fn waits_for_move(&self, step: MoveStep) -> bool {
        self.move_crashes.contains_key(&step)
    }

    /// The downtime of the crash that waits for this step, if there is one.
    pub(super) fn take_move_crash(&mut self, step: MoveStep) -> Option<u64> {
        self.move_crashes.remove(&step)
    }

    pub(super) fn cancel_move_crashes(&mut self) {
        self.move_crashes.clear();
    }

    pub(super) fn add_split_fault(&mut self, step: SplitStep, number: usize) {
        self.split_faults.entry(step).or_default().push_back(number);
    }

    pub(super) fn take_split_fault(&mut self, step: SplitStep) -> Option<usize> {
        self.split_faults.get_mut(&step)?.pop_front()
    }
}
