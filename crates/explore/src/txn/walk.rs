//! Long random walks, with more requests, nodes and faults than a search could exhaust.
//!
//! Invariant: a walk is a function of its protocol, seed and length. A failing walk is repeated to record its steps.

use ::txn::CommitProtocol;
use base::Prng;

use super::store::Part;
use super::world::{Budget, State, Step};
use super::{Config, Request, Situation};
use crate::breadth::{Counterexample, Model};

const PARTITIONS: usize = 3;
const NODES: usize = 3;
const KEYS: u64 = 4;
const REQUESTS: usize = 14;
/// Walks have no fault budget; the step weights limit the faults.
const UNBOUNDED: Budget = Budget {
    elections: u8::MAX,
    crashes: u8::MAX,
    recoveries: u8::MAX,
    timeouts: u8::MAX,
    forgets: u8::MAX,
    repeats: u8::MAX,
    duplicates: u8::MAX,
    seals: 0,
};

/// The situations that a walk covered.
#[derive(Clone, Copy, Debug, Default)]
pub struct WalkCoverage(u32);

impl WalkCoverage {
    /// Whether the situation was covered.
    #[must_use]
    pub const fn has(self, situation: Situation) -> bool {
        situation.is_in(self.0)
    }

    /// The union of both sets.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// Takes `steps` random steps, then runs until every transaction has terminated. With `down`, one partition has lost
/// its quorum during that second phase.
///
/// # Errors
/// An invariant was violated.
pub fn walk(protocol: CommitProtocol, seed: u64, steps: usize, down: bool) -> Result<WalkCoverage, Counterexample> {
    run_walk(protocol, seed, steps, down, &mut |_, _| {}).map_err(|violation| {
        let mut trace = Vec::new();
        let again = run_walk(protocol, seed, steps, down, &mut |state, step| trace.push(state.describe(step)));
        assert!(again.is_err(), "the repeated walk did not fail: the walk is not deterministic");
        Counterexample { violation: format!("{violation} ({protocol}, seed {seed})"), steps: trace }
    })
}

fn run_walk(
    protocol: CommitProtocol,
    seed: u64,
    steps: usize,
    down: bool,
    trace: &mut dyn FnMut(&State, &Step),
) -> Result<WalkCoverage, String> {
    let mut random = Prng::new(seed);
    let config = config(protocol, seed % 3 == 2, &mut random);
    let mut state = State::initial(&config);
    let mut situations = 0;
    for step in 0..steps {
        state.left = Budget { seals: u8::from(seed % 4 == 3 && !down && step > steps / 4), ..UNBOUNDED };
        if !state.net.is_empty() && random.below(40) == 0 {
            let lost = random.below(state.net.len() as u64) as usize;
            state.net.remove(lost);
        }
        let Some(step) = choose(&config, &state, &mut random) else { continue };
        trace(&state, &step);
        state.take(&config, &step)?;
        situations |= state.take_situations();
    }
    state.heal(&config, down.then_some(0))?;
    Ok(WalkCoverage(situations | state.take_situations()))
}

/// How often a step is chosen among those that can happen.
const fn weight(step: &Step) -> u64 {
    match step {
        Step::Decide(_) | Step::Apply(..) | Step::RequestRevisions(..) | Step::Stamp(..) => 200,
        Step::Settle(..) | Step::Serve(_) | Step::Demote(..) => 100,
        Step::Begin | Step::Deliver(_, _, false) => 60,
        Step::Repeat(..) | Step::Deliver(_, _, true) => 4,
        Step::GiveUp(..) | Step::Forget(..) | Step::Seal(_) | Step::Remove => 4,
        Step::Recover(..) | Step::TimeOut(..) => 2,
        Step::Crash(_) => 1,
        Step::Elect(..) => 0,
    }
}

fn choose(config: &Config, state: &State, random: &mut Prng) -> Option<Step> {
    if random.below(60) == 0 {
        let group = random.below(PARTITIONS as u64) as usize;
        // Usually the new leader finds the newest entries.
        let mut log = state.groups[group].a_log_to_lead_with(&mut |ways| {
            if random.below(8) == 0 { random.below(ways as u64) as usize } else { 0 }
        });
        while !state.may_lead_with(group, &log) {
            log.pop();
        }
        return Some(Step::Elect(group, random.below(NODES as u64) as usize, log));
    }
    let steps = state.steps_without_elections(config);
    let all: u64 = steps.iter().map(weight).sum();
    let mut left = random.below(all.max(1));
    steps.into_iter().find(|step| {
        let is_it = left < weight(step);
        left = left.saturating_sub(weight(step));
        is_it
    })
}

fn config(protocol: CommitProtocol, has_log_matching: bool, random: &mut Prng) -> Config {
    let requests = (0..REQUESTS).map(|_| request(random)).collect();
    Config {
        name: "walk".into(),
        protocol,
        decider: (protocol == CommitProtocol::TwoPhase && random.below(2) == 0).then_some(PARTITIONS - 1),
        nodes: NODES,
        partitions: PARTITIONS,
        requests,
        logs_lag: true,
        has_log_matching,
        responses_lag: true,
        revisions_lag: true,
        budget: UNBOUNDED,
        goals: &[],
        states_max: usize::MAX,
    }
}

/// Half of the requests are transactions over several partitions, and a third of those are batches.
fn request(random: &mut Prng) -> Request {
    let mut below = |bound: u64| random.below(bound) as usize;
    let count = [1, 2, 2, 3][below(4)];
    let first = below(PARTITIONS as u64);
    let (only_reads, is_odd) = (below(5) == 0, below(2) == 1);
    let repeats = if count > 1 && first == 0 { 2 } else { 0 };
    let mut part = || {
        let key = |at: usize| u8::try_from(at).expect("few keys");
        let reads = match below(4) {
            0 => vec![],
            1 => vec![(0, key(KEYS as usize))],
            _ => vec![below(KEYS)].into_iter().map(|at| (key(at), key(at + 1))).collect(),
        };
        let writes = (0..KEYS as usize).filter(|_| !only_reads && below(3) == 0).map(key).collect();
        Part { reads, writes, is_odd, repeats }
    };
    let parts = (0..count).map(|nth| ((first + nth) % PARTITIONS, part())).collect();
    Request { node: below(NODES as u64), parts }
}
