//! Random walks, with random requests and all kinds of faults at once.
//!
//! Invariant: a walk is a function of its seed.

use base::Prng;
use base::threshold::Thresholds;
use txn::{CommitProtocol, Entry, Message};

use super::lagging::Logs;
use super::memo::Memos;
use super::requests::Generator;
use super::world::{State, Step, without_panic};
use super::{Budget, Config, Delays, Situation, Size};
use crate::breadth::{Counterexample, Model};

/// Takes random steps until nothing is in flight, and then heals. Returns the situations that it has covered.
///
/// # Errors
/// An invariant was violated.
pub fn walk(seed: u64) -> Result<Vec<Situation>, Counterexample> {
    let mut random = Prng::new(seed);
    let thresholds = if seed.is_multiple_of(3) { Thresholds::small(&mut random) } else { Thresholds::production() };
    thresholds.apply(|| walk_with(seed, random)).0
}

fn walk_with(seed: u64, mut random: Prng) -> Result<Vec<Situation>, Counterexample> {
    let config = config(&mut random);
    let mut taken = Vec::new();
    match without_panic(|| run(&config, &mut random, &mut taken)) {
        Ok(situations) => Ok(Situation::ALL.iter().copied().filter(|it| it.is_in(situations)).collect()),
        Err(violation) => Err(Counterexample {
            violation: format!("{violation} ({}, seed {seed})", config.protocol),
            steps: describe(&config, &taken),
        }),
    }
}

fn config(random: &mut Prng) -> Config {
    let protocol = CommitProtocol::ALL[random.below(3) as usize];
    let has_faults = random.below(3) > 0;
    // Each walk leaves out about half of the optional steps, so that they do not abort everything.
    let mut up_to = |most: u64| (random.below(2) * (1 + random.below(most))) as u8;
    let mut budget = Budget {
        resends: up_to(30),
        duplicates: up_to(6),
        compactions: up_to(3),
        stalls: up_to(3),
        seals: up_to(4) / 2,
        ..Budget::default()
    };
    let mut old = 0;
    if has_faults {
        budget.losses = up_to(6);
        budget.lost_revisions = up_to(5);
        budget.elections = up_to(3);
        budget.recoveries = up_to(4);
        budget.crashes = up_to(2);
        budget.timeouts = up_to(2);
        budget.forgets = up_to(6);
        budget.old_leaders = up_to(3);
        budget.removals = up_to(1);
        // With a removed acceptor, an outage would be the loss of a second one.
        budget.outages = u8::from(protocol == CommitProtocol::ThreePhase && budget.removals == 0) * up_to(1);
        old = u64::from(up_to(3));
    }
    let keys = 2 + random.below(5) as usize;
    let mut requests = Vec::new();
    for number in 0..3 + random.below(7) {
        requests.push(Generator { random, keys, is_old: number < old }.request());
    }
    Config {
        name: "walk".to_owned(),
        protocol,
        size: Size::Small,
        requests,
        budget,
        delays: Delays { entries: true, responses: true, outcomes: true },
        restarts: true,
        goals: Vec::new(),
        memos: Memos::default(),
    }
}

/// Returns the situations.
fn run(config: &Config, random: &mut Prng, taken: &mut Vec<Step>) -> Result<u64, String> {
    let speeds = Speeds::new(random);
    let mut logs = Logs::default();
    let state = &mut State::start(config, &mut logs)?;
    loop {
        let can_resend = state.has_faults && state.left.resends > 0 && !state.coordinators.is_empty();
        if state.progress(config).is_empty() && !can_resend {
            break;
        }
        let steps = state.steps(config);
        let weight = |step: &Step| speeds.weight(state, *step);
        let mut left = random.below(steps.iter().map(weight).sum());
        let is_chosen = |step: &Step| left.checked_sub(weight(step)).map(|rest| left = rest).is_none();
        let step = steps.into_iter().find(is_chosen).expect("a number below the sum of the weights");
        if let Step::Apply(partition) = step {
            logs.record(state, partition);
        }
        taken.push(step);
        state.take(config, step)?;
    }
    state.heal(config)?;
    logs.check(config, state, random)?;
    Ok(state.situations)
}

/// The weights that differ between walks. Slow outcomes make the queues long, and slow grants let names repeat.
struct Speeds {
    submit: u64,
    finish: u64,
    locking: u64,
    resend: u64,
    grants: [u64; 3],
}

impl Speeds {
    fn new(random: &mut Prng) -> Self {
        let mut speed = || 4 << random.below(5);
        Self {
            submit: 2 * speed(),
            finish: speed() / 2,
            locking: speed() / 4,
            resend: speed() / 4,
            grants: [speed(), speed(), speed()],
        }
    }

    fn weight(&self, state: &State, step: Step) -> u64 {
        match step {
            Step::Submit => self.submit,
            Step::Deliver(packet) => match &state.net[packet].message {
                Message::Propose(_, Entry::Finish(..)) => self.finish,
                Message::Propose(_, Entry::Prepare(part)) if !part.is_ordered() => self.locking,
                _ => 60,
            },
            Step::Apply(_) => 60,
            Step::Grant(partition) => self.grants[partition],
            Step::Resend(..) => self.resend,
            Step::Inherit(_) => 8,
            Step::Remove => 20,
            Step::LoseRevision(_) | Step::Expire(..) | Step::Compact(_) | Step::Reopen(_) => 6,
            Step::Lose(_) | Step::Duplicate(_) | Step::Stall(..) => 3,
            Step::Elect(..) | Step::Recover(_) | Step::Crash(..) | Step::TimeOut(_) => 1,
            Step::Seal(_) | Step::Outage(_) => 1,
        }
    }
}

fn describe(config: &Config, taken: &[Step]) -> Vec<String> {
    let old = config.requests.iter().filter_map(|request| Some((request.old.as_ref()?, &request.command)));
    let mut lines: Vec<_> = old.map(|(old, command)| format!("{old:?}: {command:?}")).collect();
    let Ok(mut state) = without_panic(|| State::start(config, &mut Logs::default())) else { return lines };
    for step in taken {
        lines.push(match step {
            Step::Submit => format!("Submit {}: {:?}", state.submitted, config.requests[state.submitted].command),
            _ => state.describe(step),
        });
        if without_panic(|| state.take(config, *step)).is_err() {
            break;
        }
    }
    lines
}
