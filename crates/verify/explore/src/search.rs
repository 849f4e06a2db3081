//! Breadth-first search over the states of the kernel's model, so the first violation found has a shortest path.
//!
//! For a visited state, only its fingerprint, its first predecessor and its index among that predecessor's successors
//! are kept; the state itself is dropped once it is expanded. A counterexample is traced back along these links and
//! replayed from the start, which works because successors are always generated in the same order.

use crate::config::Config;
use crate::coverage::Situation;
use crate::hashing::{FixedMap, Hash128, hash128};
use crate::world::{PackedState, World};

/// How many states are expanded between two reports of progress.
const PROGRESS_EVERY: usize = 65_536;

/// A path to a violation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counterexample {
    /// The violated invariant, with details.
    pub violation: String,
    /// What happened, one step per item; each step is several lines.
    pub steps: Vec<Vec<String>>,
}

/// Why a search ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// Every state within the bounds was visited.
    Exhausted,
    /// The limit on states was reached.
    States,
    /// The limit on depth was reached.
    Depth,
    /// The caller stopped the search.
    Stopped,
    /// An invariant was violated.
    Violation,
}

/// The result of a search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// Name of the configuration.
    pub name: &'static str,
    /// Why it ended.
    pub end: End,
    /// Distinct states visited.
    pub states: usize,
    /// Transitions taken, those to known states included.
    pub transitions: u64,
    /// Longest shortest path from the initial state.
    pub depth: usize,
    /// Distinct hosts met.
    pub hosts: usize,
    /// Distinct packets met.
    pub packets: usize,
    /// The number of transitions that covered each situation.
    pub situations: Vec<(Situation, u64)>,
    /// Goals of the configuration that were never seen.
    pub missed: Vec<Situation>,
    /// A way to break an invariant.
    pub counterexample: Option<Counterexample>,
}

impl Report {
    /// Whether the search was exhaustive, found no violation, and reached all its coverage goals.
    #[must_use]
    pub fn is_proof(&self) -> bool {
        self.end == End::Exhausted && self.missed.is_empty()
    }

    /// The number of transitions that covered `situation`.
    #[must_use]
    pub fn seen(&self, situation: Situation) -> u64 {
        self.situations.iter().find(|(seen, _)| *seen == situation).map_or(0, |(_, count)| *count)
    }
}

/// How far a search is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// Distinct states so far.
    pub states: usize,
    /// States known and not yet expanded.
    pub waiting: usize,
    /// Transitions so far.
    pub transitions: u64,
    /// Distance from the initial state.
    pub depth: usize,
    /// Distinct hosts met.
    pub hosts: usize,
    /// Host transitions computed; all other transitions were cache hits.
    pub computed: usize,
}

/// Searches until the state space is exhausted, a limit is reached, or an invariant is violated.
#[must_use]
pub fn run(config: &Config) -> Report {
    run_while(config, |_| true)
}

/// Like [`run`], but also stops when `should_continue` returns false. It is called every 65,536 states.
pub fn run_while(config: &Config, mut should_continue: impl FnMut(&Progress) -> bool) -> Report {
    let mut search = Search::new(config);
    let end = search.run(&mut should_continue);
    search.report(end)
}

struct Search<'a> {
    config: &'a Config,
    world: World,
    known: FixedMap<Hash128, ()>,
    /// Of each state: the state it was first reached from, and which of its successors it is.
    origins: Vec<(u32, u32)>,
    first: PackedState,
    transitions: u64,
    depth: usize,
    situations: [u64; Situation::ALL.len()],
    /// The state before, which successor, and what is wrong with it.
    violation: Option<(u32, u32, String)>,
}

impl<'a> Search<'a> {
    fn new(config: &'a Config) -> Self {
        let mut world = World::new(config);
        let first = world.initial();
        let known = FixedMap::from_iter([(hash128(&first), ())]);
        let situations = [0; Situation::ALL.len()];
        Self {
            config,
            world,
            known,
            origins: vec![(0, 0)],
            first,
            transitions: 0,
            depth: 0,
            situations,
            violation: None,
        }
    }

    fn run(&mut self, should_continue: &mut impl FnMut(&Progress) -> bool) -> End {
        let limits = self.config.limits;
        let mut level: Vec<(u32, PackedState)> = vec![(0, self.first.clone())];
        let mut expanded = 0;
        while !level.is_empty() {
            if self.depth >= limits.depth {
                // Report an unfinished path, to show the livelock.
                let (from, nth) = self.origins[level[0].0 as usize];
                self.violation = Some((from, nth, format!("still not idle after {} steps", self.depth)));
                return End::Depth;
            }
            let mut next = Vec::new();
            for (number, words) in level {
                self.expand(number, &words, &mut next);
                expanded += 1;
                if self.violation.is_some() {
                    self.depth += 1;
                    return End::Violation;
                }
                if self.origins.len() >= limits.states {
                    return End::States;
                }
                if expanded % PROGRESS_EVERY == 0 && !should_continue(&self.progress(expanded)) {
                    return End::Stopped;
                }
            }
            self.depth += usize::from(!next.is_empty());
            level = next;
        }
        End::Exhausted
    }

    fn expand(&mut self, number: u32, words: &[u32], next: &mut Vec<(u32, PackedState)>) {
        let mut nth = 0;
        let Self { world, known, origins, transitions, situations, violation, .. } = self;
        world.successors(words, |_, successor| {
            *transitions += 1;
            successor.situations.iter().for_each(|situation| situations[situation as usize] += 1);
            if let Some(what) = successor.violation {
                violation.get_or_insert((number, nth, what));
            } else if known.insert(hash128(&successor.words), ()).is_none() {
                let new = u32::try_from(origins.len()).expect("fewer than 2^32 states fit in memory");
                origins.push((number, nth));
                next.push((new, successor.words.into()));
            }
            nth += 1;
        });
    }

    fn progress(&self, expanded: usize) -> Progress {
        Progress {
            states: self.origins.len(),
            waiting: self.origins.len() - expanded,
            transitions: self.transitions,
            depth: self.depth,
            hosts: self.world.sizes().0,
            computed: self.world.cache.computed(),
        }
    }

    fn report(mut self, end: End) -> Report {
        let counterexample =
            self.violation.take().map(|(before, nth, violation)| self.counterexample(before, nth, violation));
        let seen = Situation::ALL.iter().map(|situation| (*situation, self.situations[*situation as usize]));
        let missed = self.config.goals.iter().copied().filter(|goal| self.situations[*goal as usize] == 0);
        let (hosts, packets, _) = self.world.sizes();
        Report {
            name: self.config.name,
            end,
            states: self.origins.len(),
            transitions: self.transitions,
            depth: self.depth,
            hosts,
            packets,
            situations: seen.filter(|(_, count)| *count > 0).collect(),
            missed: missed.collect(),
            counterexample,
        }
    }

    /// Replays the path to successor `nth` of state `before`.
    fn counterexample(&mut self, before: u32, nth: u32, violation: String) -> Counterexample {
        let mut path = vec![nth];
        let mut at = before;
        while at != 0 {
            let (from, nth) = self.origins[at as usize];
            path.push(nth);
            at = from;
        }
        let mut words = self.first.clone();
        let mut steps = Vec::new();
        for wanted in path.into_iter().rev() {
            let mut nth = 0;
            let mut found = None;
            self.world.successors(&words, |action, successor| {
                if nth == wanted {
                    found = Some((action.clone(), PackedState::from(successor.words)));
                }
                nth += 1;
            });
            let (action, next) = found.expect("successors come in the same order as before");
            steps.push(self.world.describe(&words, &action));
            words = next;
        }
        Counterexample { violation, steps }
    }
}

impl std::fmt::Display for Counterexample {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (number, step) in self.steps.iter().enumerate() {
            writeln!(f, "{:>3}. {}", number + 1, step.join("\n     "))?;
        }
        writeln!(f, "{}", self.violation)
    }
}
