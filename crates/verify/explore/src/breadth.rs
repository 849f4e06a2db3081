//! Generic breadth-first search over the states of a small model, and replay of a scripted path.
//!
//! The kernel's search (`search`) interns hosts and packets, because its states share most of them. The states here are
//! few and small, so they are stored whole until they are expanded.

use std::fmt;
use std::hash::Hash;

use crate::hashing::{FixedMap, Hash128, hash128};

/// A state of a model, with its transitions.
pub(crate) trait Model: Clone + Hash {
    /// The parameters of a search.
    type Config;
    /// A transition.
    type Step;

    /// The first state.
    fn initial(config: &Self::Config) -> Self;

    /// The enabled steps, always in the same order.
    fn steps(&self, config: &Self::Config) -> Vec<Self::Step>;

    /// The successor state, or the violation that the step causes.
    fn after(&self, config: &Self::Config, step: &Self::Step) -> Result<Self, String>;

    /// Describes a step for a trace.
    fn describe(&self, step: &Self::Step) -> String;

    /// Takes the situations that the last step covered, one bit each.
    fn take_situations(&mut self) -> u32;
}

/// A shortest path to a violation.
#[derive(Clone, Debug)]
pub struct Counterexample {
    /// The violated invariant, with details.
    pub violation: String,
    /// The steps from the initial state.
    pub steps: Vec<String>,
}

impl fmt::Display for Counterexample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, step) in self.steps.iter().enumerate() {
            writeln!(f, "{:>3}. {step}", number + 1)?;
        }
        writeln!(f, "{}", self.violation)
    }
}

/// Defines the coverage situations of a model. A set of them is a bit mask.
macro_rules! situations {
    ($($(#[doc = $doc:literal])* $name:ident),+ $(,)?) => {
        /// A situation that a search may be required to cover.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u8)]
        pub enum Situation { $($(#[doc = $doc])* $name),+ }

        impl Situation {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            pub(super) fn is_in(self, situations: impl Into<u64>) -> bool {
                situations.into() >> self as u8 & 1 == 1
            }
        }
    };
}
pub(crate) use situations;

/// The result of a search.
#[derive(Clone, Debug)]
pub struct Report<S> {
    /// Distinct states visited.
    pub states: usize,
    /// Whether every state within the bounds was visited.
    pub is_exhausted: bool,
    /// Coverage goals that were not reached.
    pub missed: Vec<S>,
    /// A path to a violation, if one was found.
    pub counterexample: Option<Counterexample>,
}

/// The raw result of a search, with all situations that it covered.
pub(crate) struct SearchResult {
    states: usize,
    is_exhausted: bool,
    situations: u32,
    counterexample: Option<Counterexample>,
}

impl SearchResult {
    /// Builds the report for these coverage goals. A search that found a violation reports no missed goals.
    pub(crate) fn report<S: Copy>(self, goals: &[S], is_in: impl Fn(S, u32) -> bool) -> Report<S> {
        let Self { states, is_exhausted, situations, counterexample } = self;
        let is_missed = |situation: &S| counterexample.is_none() && !is_in(*situation, situations);
        let missed = goals.iter().copied().filter(is_missed).collect();
        Report { states, is_exhausted, missed, counterexample }
    }
}

/// Searches until the state space is exhausted, `states_max` is reached, or an invariant is violated.
pub(crate) fn run<M: Model>(config: &M::Config, states_max: usize) -> SearchResult {
    let first = M::initial(config);
    let mut known: FixedMap<Hash128, ()> = FixedMap::from_iter([(hash128(&first), ())]);
    // Of each state: the one it was first reached from, and which of its successors it is.
    let mut origins: Vec<(u32, u32)> = vec![(0, 0)];
    let mut level = vec![(0u32, first)];
    let mut situations = 0;
    while !level.is_empty() && origins.len() < states_max {
        let mut next = Vec::new();
        for (number, state) in level {
            for (nth, step) in (0u32..).zip(state.steps(config)) {
                match state.after(config, &step) {
                    Err(violation) => {
                        let counterexample = Some(replay::<M>(config, &origins, (number, nth), violation));
                        return SearchResult { states: origins.len(), is_exhausted: false, situations, counterexample };
                    }
                    Ok(mut successor) => {
                        situations |= successor.take_situations();
                        if known.insert(hash128(&successor), ()).is_none() {
                            next.push((u32::try_from(origins.len()).expect("fewer than 2^32 states"), successor));
                            origins.push((number, nth));
                        }
                    }
                }
            }
        }
        level = next;
    }
    SearchResult { states: origins.len(), is_exhausted: level.is_empty(), situations, counterexample: None }
}

/// The steps to successor `nth` of state `before`.
fn replay<M: Model>(config: &M::Config, origins: &[(u32, u32)], last: (u32, u32), violation: String) -> Counterexample {
    let mut path = vec![last.1];
    let mut at = last.0;
    while at != 0 {
        let (from, nth) = origins[at as usize];
        path.push(nth);
        at = from;
    }
    let mut state = M::initial(config);
    let mut steps = Vec::new();
    for nth in path.into_iter().rev() {
        let step = state.steps(config).swap_remove(nth as usize);
        steps.push(state.describe(&step));
        // The last one has no successor.
        if let Ok(next) = state.after(config, &step) {
            state = next;
        }
    }
    Counterexample { violation, steps }
}

/// Replays a scenario, in which each step is a prefix of its description. Returns the last state or the violation.
///
/// # Panics
/// If a step is not enabled when its turn comes.
pub(crate) fn follow<M: Model>(config: &M::Config, scenario: &[&str]) -> Result<M, String> {
    let mut state = M::initial(config);
    for (nth, prefix) in scenario.iter().enumerate() {
        let steps = state.steps(config);
        let possible: Vec<String> = steps.iter().map(|step| state.describe(step)).collect();
        let found = possible.iter().position(|step| step.starts_with(prefix));
        let found = found.unwrap_or_else(|| {
            panic!("step {nth}, {prefix:?}, is not enabled; enabled steps:\n{}", possible.join("\n"))
        });
        state = state.after(config, &steps[found])?;
    }
    Ok(state)
}
