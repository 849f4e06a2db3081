//! Random walks, with all kinds of requests and faults at once and more of them than a search could exhaust.
//!
//! Invariant: a walk is a function of its source and seed.

use base::Prng;

use super::clients::Request;
use super::transactions::TxnRequest;
use super::world::{State, Step};
use super::{Budget, Config, Situation, Source};
use crate::breadth::{Counterexample, Model};

/// The most steps with faults.
const STEPS_MAX: u64 = 250;
/// The split must complete within this many steps after the faults.
const HEALING_STEPS_MAX: usize = 3000;

/// Takes random steps, and then runs the current copiers without faults until the attempt has completed. Returns the
/// situations that it has covered.
///
/// # Errors
/// An invariant was violated.
pub fn walk(source: Source, seed: u64) -> Result<Vec<Situation>, Counterexample> {
    let mut random = Prng::new(seed);
    let config = config(source, &mut random);
    run(config, random, seed)
}

/// Like [`walk`], with commit records too.
///
/// # Errors
/// An invariant was violated.
pub fn walk_with_commits(source: Source, seed: u64) -> Result<Vec<Situation>, Counterexample> {
    let mut random = Prng::new(seed);
    let mut config = config(source, &mut random);
    config.budget.commits = 2 + random.below(7) as u8;
    run(config, random, seed)
}

fn run(config: Config, random: Prng, seed: u64) -> Result<Vec<Situation>, Counterexample> {
    let source = config.source;
    let mut walk = Walk { state: State::initial(&config), config, random, taken: Vec::new(), situations: 0 };
    match walk.run() {
        Ok(()) => Ok(Situation::ALL.iter().copied().filter(|it| it.is_in(walk.situations)).collect()),
        Err(violation) => Err(Counterexample {
            violation: format!("{violation} ({source:?}, seed {seed})"),
            steps: walk.taken.iter().map(|step| walk.state.describe(step)).collect(),
        }),
    }
}

fn config(source: Source, random: &mut Prng) -> Config {
    let mut up_to = |most: u64| random.below(most + 1) as u8;
    let budget = Budget {
        writes: up_to(12),
        transactions: up_to(4),
        commits: 0,
        compactions: up_to(2),
        expiries: up_to(1),
        elections: up_to(3),
        timeouts: up_to(6),
        aborts: up_to(3),
        plans: up_to(2),
    };
    let initial_keys = &[2, 1, 3, 0, 1, 2][..usize::from(up_to(6))];
    let (written_keys, page_events_max) = (&[0, 1, 2, 3], 1 + usize::from(up_to(3)));
    Config {
        name: "walk",
        source,
        initial_keys,
        written_keys,
        page_events_max,
        has_catch_ups: true,
        budget,
        goals: &[],
    }
}

struct Walk {
    config: Config,
    state: State,
    random: Prng,
    taken: Vec<Step>,
    situations: u32,
}

impl Walk {
    fn run(&mut self) -> Result<(), String> {
        for _ in 0..self.random.below(STEPS_MAX) {
            self.step(weight)?;
        }
        self.state.left = Budget::default();
        let deposed: Vec<_> = self.state.deposed().collect();
        for _ in 0..HEALING_STEPS_MAX {
            if self.state.is_complete() {
                return Ok(());
            }
            self.step(
                |step| if matches!(step, Step::Decide(leader) if deposed.contains(leader)) { 0 } else { weight(step) },
            )?;
        }
        Err("P6: the split does not complete".to_owned())
    }

    fn step(&mut self, weight: impl Fn(&Step) -> u64) -> Result<(), String> {
        let steps = self.state.steps(&self.config);
        let mut left = self.random.below(steps.iter().map(&weight).sum::<u64>().max(1));
        let is_chosen = |step: &Step| left.checked_sub(weight(step)).map(|rest| left = rest).is_none();
        let Some(step) = steps.into_iter().find(is_chosen) else { return Ok(()) };
        self.taken.push(step.clone());
        self.state = self.state.after(&self.config, &step)?;
        self.situations |= self.state.take_situations();
        Ok(())
    }
}

/// How often a step is chosen among those that can happen. The copiers are fast, so that requests and faults last until
/// their later steps.
const fn weight(step: &Step) -> u64 {
    match step {
        Step::Apply(proposal) if proposal.sender.is_none() => 3,
        Step::Decide(_) | Step::Apply(_) | Step::StartAttempt => 60,
        Step::Request(Request::Sweep(_) | Request::End(..) | Request::RemoveLease) | Step::CatchUp { .. } => 12,
        Step::TimeOut(_) | Step::Request(Request::Compact) => 8,
        Step::Elect(_) | Step::Stall(_) | Step::Request(Request::Recorded(_)) => 4,
        Step::Request(Request::Txn(TxnRequest::Put(_))) => 2,
        Step::Request(Request::Txn(TxnRequest::Swap(_))) => 16,
        Step::Request(Request::Put(..) | Request::Txn(TxnRequest::Commit(_) | TxnRequest::Finish(_))) | Step::Plan => 3,
        Step::Request(Request::Delete(..) | Request::Txn(TxnRequest::Abort(_)) | Request::Expire) | Step::Cancel => 2,
    }
}
