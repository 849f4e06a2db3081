//! Runs many seeds, then plants defects that must be found. `cargo xtask soak` starts this.
//!
//! Usage: `cargo run -p sim --profile planted -F examples --example soak -- --seeds 400 --planted all`. To
//! repeat one seed: `--first 17 --seeds 1 --workers 1 --trace`. For a fixed number of partitions: `--partitions 16`.
//! For six nodes with three replicas of each partition: `--placed`. For those of which one is lost and recovered:
//! `--lost-partition`. For clusters that grow and shrink: `--elastic`. For imports: `--import`. For clusters that get
//! more partitions: `--grow`. For revoked permissions and fences: `--users`. For one defect: `--seeds 0 --planted W3`;
//! `--once` stops at the first run that finds it.
//!
//! Exits with 1 if a run fails or a defect is not found. The first failing run is shrunk, unless `--no-shrink` is
//! given.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool that prints its results")]

use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use base::{Defect, Threshold};
use kernel::Protocol;
use placement::PartitionCount;
use sim::{Config, Counter, FailureKind, Hunt, MoveStep, Profile, Tally, Verdict};

/// Runs are about 10 % faster than with the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs tried to shrink a failing one.
const SHRINK_RUNS_MAX: u32 = 150;
/// In a timed soak, one seed in this many uses 64 partitions.
const MANY_EVERY: u64 = 50;
/// The number of runs that must reach both sides of every threshold.
const COVERING_RUNS: u64 = 400;
/// Lines shown of a shrunk run.
const LINES_MAX: usize = 120;

/// The command-line options.
struct Options {
    first: u64,
    seeds: Option<u64>,
    minutes: Option<u64>,
    duration: Duration,
    workers: usize,
    protocol: Option<Protocol>,
    profile: Option<Profile>,
    partitions: Option<PartitionCount>,
    /// Whether every run has six nodes and three replicas of each partition.
    is_placed: bool,
    /// Whether every run recovers a partition that has lost its majority.
    loses_partition: bool,
    /// Whether every run is elastic.
    is_elastic: bool,
    /// Whether every run is an import, unless it is over the limit.
    imports: bool,
    /// Whether every run gets more partitions, unless it is over the limit.
    grows: bool,
    /// Whether every run has users, unless it is an import.
    has_users: bool,
    planted: Vec<Hunt>,
    /// Whether to stop as soon as a defect has been found once.
    once: bool,
    trace: bool,
    /// Whether to shrink the first run that fails.
    shrinks: bool,
}

fn main() -> ExitCode {
    let options = match Options::read(&std::env::args().skip(1).collect::<Vec<_>>()) {
        Ok(options) => options,
        Err(message) => {
            eprintln!("{message}");
            return ExitCode::FAILURE;
        }
    };
    // Assertions of broken code are expected here, and reported like any other failure.
    std::panic::set_hook(Box::new(|_| {}));
    let sound = options.seeds == Some(0) || run_seeds(&options);
    let missed = planted(&options);
    if sound && missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

impl Options {
    fn read(args: &[String]) -> Result<Self, String> {
        let value = |name: &str| args.iter().position(|arg| arg == name).and_then(|at| args.get(at + 1));
        let number = |name: &str| match value(name) {
            None => Ok(None),
            Some(arg) => arg.parse::<u64>().map(Some).map_err(|cause| format!("{name} {arg}: {cause}")),
        };
        let protocol = value("--protocol").map(|name| name.parse().map_err(|cause| format!("{cause}"))).transpose()?;
        let profile = value("--profile").map(|name| Profile::from_name(name).ok_or(format!("unknown profile {name}")));
        let partitions = value("--partitions").map(|count| count.parse().map_err(|cause| format!("{cause}")));
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let (seeds, minutes) = (number("--seeds")?, number("--minutes")?);
        let one = value("--planted").and_then(|arg| Defect::from_id(arg));
        let one = |hunt: &&Hunt| Some(hunt.defect) == one;
        Ok(Self {
            first: number("--first")?.unwrap_or(0),
            seeds: seeds.or(minutes.is_none().then_some(40)),
            minutes,
            duration: Duration::from_secs(number("--seconds")?.unwrap_or(60)),
            workers: number("--workers")?.map_or(cores, |workers| workers as usize),
            protocol,
            profile: profile.transpose()?,
            partitions: partitions.transpose()?,
            is_placed: args.iter().any(|arg| arg == "--placed" || arg == "--lost-partition"),
            loses_partition: args.iter().any(|arg| arg == "--lost-partition"),
            is_elastic: args.iter().any(|arg| arg == "--elastic"),
            imports: args.iter().any(|arg| arg == "--import"),
            grows: args.iter().any(|arg| arg == "--grow"),
            has_users: args.iter().any(|arg| arg == "--users"),
            planted: match value("--planted").map(String::as_str) {
                None => Vec::new(),
                Some("all") => sim::HUNTS.to_vec(),
                Some(_) if sim::HUNTS.iter().any(|hunt| one(&hunt)) => sim::HUNTS.iter().filter(one).copied().collect(),
                Some(arg) => {
                    return Err(format!("--planted {arg}: expected `all` or the ID of a defect that has a hunt"));
                }
            },
            once: args.iter().any(|arg| arg == "--once"),
            trace: args.iter().any(|arg| arg == "--trace"),
            shrinks: !args.iter().any(|arg| arg == "--no-shrink"),
        })
    }

    fn config(&self, seed: u64) -> Config {
        let config = self.cluster(seed);
        let config = if self.has_users { config.with_users() } else { config };
        let may_import = config.profile != Profile::OverTheLimit && !self.loses_partition;
        let turn = Config::in_turn(seed, self.duration);
        if may_import && (self.imports || (turn.imports && !self.grows)) {
            config.with_import()
        } else if config.profile != Profile::OverTheLimit && (self.grows || turn.grows) {
            config.growing_in_turn(self.duration)
        } else {
            config
        }
    }

    fn cluster(&self, seed: u64) -> Config {
        let turn = Config::cluster_in_turn(seed, self.duration);
        let profile = self.profile.unwrap_or(turn.profile);
        let config = Config { protocol: self.protocol.unwrap_or(turn.protocol), trace: self.trace, ..turn };
        let config = match self.partitions {
            Some(partitions) => Config { duration: self.duration, ..config }.with_partitions(partitions.get()),
            // Only timed soaks can afford this many partitions.
            None if self.minutes.is_some() && seed.is_multiple_of(MANY_EVERY) => {
                Config { duration: self.duration / 6, ..config }.with_partitions(64)
            }
            None if self.is_placed && config.partitions == PartitionCount::ONE => {
                Config { duration: self.duration / 3, ..config }.with_partitions(4)
            }
            None => config,
        };
        let config = config.with_profile(profile);
        if self.is_elastic && !config.is_elastic && profile != Profile::OverTheLimit {
            let is_single = self.partitions.is_none() && config.partitions == PartitionCount::ONE;
            return if is_single { config.with_partitions(4) } else { config }.elastic_in_turn(self.duration);
        }
        match (self.is_placed, self.loses_partition && profile != Profile::OverTheLimit) {
            (_, true) => config.with_lost_partition(),
            (true, false) => config.with_placement(),
            (false, false) => config,
        }
    }
}

/// A progress line: overwritten on a terminal, otherwise printed periodically.
struct Progress {
    started: Instant,
    printed_at: Instant,
}

impl Progress {
    fn new() -> Self {
        Self { started: Instant::now(), printed_at: Instant::now() }
    }

    fn print(&mut self, line: impl FnOnce(f64) -> String) {
        let pause = if std::io::stderr().is_terminal() { 1 } else { 15 };
        if self.printed_at.elapsed() < Duration::from_secs(pause) {
            return;
        }
        self.printed_at = Instant::now();
        let line = line(self.started.elapsed().as_secs_f64());
        if std::io::stderr().is_terminal() {
            eprint!("\r{line}   ")
        } else {
            eprintln!("{line}")
        }
        // A progress line that cannot be shown is no reason to stop.
        let _ = std::io::stderr().flush();
    }
}

/// Runs the seeds without a defect. Returns whether all checks passed.
fn run_seeds(options: &Options) -> bool {
    let mut progress = Progress::new();
    let until = options.minutes.map(|minutes| progress.started + Duration::from_secs(minutes * 60));
    let seeds = options.first..options.seeds.map_or(u64::MAX, |seeds| options.first + seeds);
    let configs =
        seeds.map(|seed| options.config(seed)).take_while(|_| until.is_none_or(|until| Instant::now() < until));
    let tally = sim::soak(configs, options.workers, |tally| {
        progress.print(|seconds| {
            let simulated = tally.simulated_us as f64 / 1e6;
            let (runs, failed) = (tally.runs, tally.failed.len());
            format!("{seconds:.0} s: {runs} seeds, {failed} failed, {:.0}x real time", simulated / seconds)
        });
        true
    });
    summary(&tally, &progress, options);
    for (config, failure) in &tally.failed {
        println!("FAILED seed {} of {}, {}: {failure}", config.seed, config.profile, config.protocol);
    }
    if options.trace {
        trace(&options.config(options.first), usize::MAX);
    } else if let Some((config, _)) = tally.failed.first().filter(|_| options.shrinks) {
        show(config);
    }
    reaches_rare_cases(&tally, options) && tally.failed.is_empty()
}

/// Whether both sides of each threshold were reached, and a node crashed inside the installation of a snapshot and at
/// each step of a move, if the runs were many and varied enough to expect that.
fn reaches_rare_cases(tally: &Tally, options: &Options) -> bool {
    let mut missed = tally.coverage.missed();
    // Simulated clients stay within the limits that refuse a request.
    missed.retain(|threshold| ![Threshold::PastPairs, Threshold::FoundBytes].contains(threshold));
    println!("thresholds with a side that no run reached: {missed:?}");
    let is_forced = options.profile.is_some()
        || options.partitions.is_some()
        || options.is_placed
        || options.is_elastic
        || options.imports
        || options.grows
        || options.has_users;
    let is_varied = !is_forced && options.duration.as_secs() >= 60;
    let crashes = tally.counters.get(Counter::CrashesInInstalls);
    println!("crashes inside installations: {crashes}");
    let steps: Vec<_> = MoveStep::ALL.iter().filter(|step| tally.counters.get(step.counter()) == 0).collect();
    println!("steps of a move without a crash: {steps:?}");
    missed.is_empty() && crashes > 0 && steps.is_empty() || !is_varied || tally.runs < COVERING_RUNS
}

fn summary(tally: &Tally, progress: &Progress, options: &Options) {
    for counter in Counter::ALL {
        println!("{:>12} {}", tally.counters.get(*counter), counter.name());
    }
    for (kind, (planned, had)) in &tally.effects {
        println!("{planned:>12} {}, {had} effects", kind.name());
    }
    let (wall, simulated) = (progress.started.elapsed().as_secs_f64(), tally.simulated_us as f64 / 1e6);
    println!(
        "{} seeds, {} failed, {simulated:.0} s simulated in {wall:.1} s on {} cores: {:.0}x real time",
        tally.runs,
        tally.failed.len(),
        options.workers,
        simulated / wall
    );
}

/// Shrinks a failing run and prints its trace.
fn show(config: &Config) {
    let Some(shrunk) = sim::shrink(config, SHRINK_RUNS_MAX) else { return };
    println!("seed {} after shrinking:\n{}", config.seed, shrunk.describe());
    trace(&shrunk.config, LINES_MAX);
}

/// Prints the last lines of a run's trace.
fn trace(config: &Config, lines_max: usize) {
    let lines = sim::run(&Config { trace: true, ..config.clone() }).lines;
    for line in &lines[lines.len().saturating_sub(lines_max)..] {
        println!("{line}");
    }
}

/// Plants the defects. Returns the number of hunts that failed.
fn planted(options: &Options) -> usize {
    if options.planted.is_empty() {
        return 0;
    }
    let mut progress = Progress::new();
    let mut missed = 0;
    println!("| defect | protocol | aim | found | by |\n|---|---|---|---|---|");
    for hunt in &options.planted {
        let configs = (options.first..options.first + hunt.seeds).map(|seed| hunt.config(seed));
        let tally = sim::soak(configs, options.workers, |tally| {
            progress.print(|seconds| format!("{seconds:.0} s: {:?}, {} seeds", hunt.defect, tally.runs));
            !options.once || tally.failed.is_empty()
        });
        let mut by: BTreeMap<FailureKind, Vec<u64>> = BTreeMap::new();
        for (config, failure) in &tally.failed {
            by.entry(failure.kind).or_default().push(config.seed);
        }
        // The first seed of each check is repeated without the defect, which shows whether that was the cause.
        let seeds: BTreeSet<u64> = by.values().map(|seeds| seeds[0]).chain([options.first]).collect();
        let by: Vec<String> = by.iter().map(|(kind, seeds)| format!("{kind:?} {}", seeds.len())).collect();
        let (found, runs) = (tally.failed.len(), tally.runs);
        let Hunt { defect, protocol, aim, .. } = hunt;
        let aim = aim.name();
        println!("| {} {defect:?} | {protocol} | {aim} | {found} of {runs} | {} |", defect.id(), by.join(", "));
        if found == 0 {
            println!("NOT FOUND: {}", defect.id());
            missed += 1;
        }
        if options.trace {
            trace(&hunt.config(options.first), usize::MAX);
        }
        for seed in seeds {
            if let Verdict::Failed(failure) = sim::run(&Config { defect: None, ..hunt.config(seed) }).verdict {
                println!("NOT SOUND without {}, seed {seed}: {failure}", defect.id());
                missed += 1;
            }
        }
    }
    missed
}
