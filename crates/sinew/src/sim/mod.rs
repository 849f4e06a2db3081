//! `sinew sim`: simulates whole clusters with faults, in virtual time.
//!
//! Invariant: the output for a seed is always the same, except for the elapsed time.

mod commit;
pub(crate) mod compare;
mod page;

use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::Defect;
use bench::parse_duration;
use check::history::Writer;
use clap::Args;
use connect::{Failure, private_files};
use indicatif::{ProgressBar, ProgressStyle};
use kernel::Protocol;
use serde_json::{Value, json};
use sim::{Config, Counter, Profile, Report, Tally};

/// Arguments of `sim`.
#[derive(Debug, Args)]
#[command(after_help = "\
The simulator runs the real server logic in virtual time. A seed determines the
whole run: the faults and their timing, the client requests, and the latency of
every message and disk write.

Each run checks that:
  - a node syncs its state to disk before it sends messages that rely on it
  - all replicas agree with each other
  - the responses to clients are consistent with a correct store

Examples:
  sinew sim                              Simulate one run of 60 seconds
  sinew sim --seed 7 --trace             Print every event, one per line
  sinew sim --seeds 200 --nodes 5 --protocol zab
  sinew sim --seed 7 --report run.html   Write a timeline of leaders and faults

Exit codes:
  0    All checks passed in all runs
  1    A check failed; the seed and the shortest failing run found are printed
  2    Invalid usage")]
pub(crate) struct SimArgs {
    /// Seed of the first run
    #[arg(long, default_value_t = 1, value_name = "NUMBER")]
    seed: u64,
    /// Number of runs, with consecutive seeds
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Number of nodes [default: 3 or 5, depending on the seed]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: Option<u64>,
    /// Consensus protocol: raft, multi-paxos, zab or paxos-raft
    #[arg(long, default_value_t = Protocol::Raft, value_name = "PROTOCOL")]
    protocol: Protocol,
    /// Faults to inject: calm, network, disk, crash, clock, wild-clock, members, swarm (all of these) or over-the-limit
    /// (more than a cluster can tolerate)
    #[arg(long, default_value = "swarm", value_name = "NAME", value_parser = parse_profile)]
    profile: Profile,
    /// Simulated time after which all faults are healed
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
    duration: Duration,
    /// Print every event
    #[arg(long)]
    trace: bool,
    /// Write an HTML timeline of the first failed run, or of the last run if all pass
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Write the clients' requests and responses to this file, as input for `sinew check`
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Do not search for a shorter failing run when a check fails
    #[arg(long)]
    no_shrink: bool,
    /// Enable the deliberate defect with this ID, to test the checks; requires a build with debug assertions
    #[arg(long, value_name = "ID", value_parser = parse_defect)]
    plant: Option<Defect>,
    /// Output format
    #[arg(long, short = 'w', default_value = "simple", value_name = "FORMAT", value_parser = ["simple", "json"])]
    write_out: String,
}

fn parse_profile(name: &str) -> Result<Profile, String> {
    Profile::from_name(name).ok_or_else(|| {
        let names: Vec<_> = Profile::ALL.iter().map(|profile| profile.name()).collect();
        format!("unknown profile '{name}': choose one of {}", names.join(", "))
    })
}

fn parse_defect(id: &str) -> Result<Defect, String> {
    let defect = Defect::from_id(id).ok_or_else(|| {
        let ids: Vec<_> = Defect::ALL.iter().map(|defect| defect.id()).collect();
        format!("unknown defect '{id}': choose one of {}", ids.join(", "))
    })?;
    if !base::planted::IS_AVAILABLE {
        return Err("this build has no planted defects: build with --profile planted".to_owned());
    }
    Ok(defect)
}

/// Runs the seeds.
///
/// # Errors
/// A check failed; a file cannot be written.
pub(crate) fn run(arguments: &SimArgs) -> Result<(), Failure> {
    let progress = progress(arguments);
    let started = Instant::now();
    let mut batch = Batch::default();
    let mut shown = None;
    for config in configs(arguments) {
        let report = sim::run(&config);
        batch.add(&config, &report);
        progress.inc(1);
        if arguments.trace {
            print_lines(&report)?;
        }
        shown = Some((config, report));
        if !batch.tally.failed.is_empty() {
            break;
        }
    }
    progress.finish_and_clear();
    let (config, report) = shown.expect("at least one seed");
    write_files(arguments, &report)?;
    let mut out = io::stdout().lock();
    match arguments.write_out.as_str() {
        "json" => writeln!(out, "{}", batch.json())?,
        _ => out.write_all(batch.text(started.elapsed()).as_bytes())?,
    }
    if batch.tally.failed.is_empty() {
        return Ok(());
    }
    if !arguments.no_shrink && arguments.write_out == "simple" {
        out.write_all(shortest(&config).as_bytes())?;
    }
    Err(Failure::Silent)
}

fn configs(arguments: &SimArgs) -> impl Iterator<Item = Config> {
    seeds(arguments.seed, arguments.seeds).map(|seed| {
        let usual = Config::new(seed).with_profile(arguments.profile);
        Config {
            nodes: arguments.nodes.unwrap_or(usual.nodes),
            protocol: arguments.protocol,
            duration: arguments.duration,
            trace: arguments.trace,
            defect: arguments.plant,
            read_levels: true,
            ..usual
        }
    })
}

/// `count` consecutive seeds from `first`, wrapping around after `u64::MAX`.
fn seeds(first: u64, count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(move |step| first.wrapping_add(step))
}

fn progress(arguments: &SimArgs) -> ProgressBar {
    if arguments.seeds < 2 || arguments.trace || !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} seeds, {eta} left").expect("a template that parses");
    ProgressBar::new(arguments.seeds).with_style(style)
}

fn print_lines(report: &Report) -> io::Result<()> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    for line in &report.lines {
        writeln!(out, "{line}")?;
    }
    out.flush()
}

fn write_files(arguments: &SimArgs, report: &Report) -> Result<(), Failure> {
    let failed = |path: &Path, error: io::Error| Failure::Request(format!("cannot write {}: {error}", path.display()));
    if let Some(path) = &arguments.report {
        private_files::create(path)
            .and_then(|mut file| file.write_all(sim::report_html(report).as_bytes()))
            .map_err(|error| failed(path, error))?;
    }
    if let Some(path) = &arguments.history {
        write_history(path, &report.recorded).map_err(|error| failed(path, error))?;
    }
    Ok(())
}

fn write_history(path: &Path, history: &check::History) -> io::Result<()> {
    let mut writer = Writer::new(io::BufWriter::new(private_files::create(path)?), &history.header)?;
    history.operations.iter().try_for_each(|operation| writer.write(operation))?;
    writer.finish()?.flush()
}

/// The accumulated results of several runs.
#[derive(Default)]
struct Batch {
    tally: Tally,
    trace_hash: u64,
}

impl Batch {
    fn add(&mut self, config: &Config, report: &Report) {
        self.tally.add(config, report);
        self.trace_hash = self.trace_hash.rotate_left(7) ^ report.trace_hash;
    }

    fn text(&self, took: Duration) -> String {
        let mut text = String::new();
        for counter in Counter::ALL {
            text.push_str(&format!("{:>14}  {}\n", self.tally.counters.get(*counter), counter.name()));
        }
        let simulated = self.tally.simulated_us as f64 / 1e6;
        let factor = simulated / took.as_secs_f64().max(1e-9);
        text.push_str(&format!(
            "\n{} runs, {simulated:.0} simulated seconds in {:.1} s ({factor:.0}x), trace {:016x}\n",
            self.tally.runs,
            took.as_secs_f64(),
            self.trace_hash
        ));
        match self.tally.failed.first() {
            None => text.push_str("every check held\n"),
            Some((config, failure)) => text.push_str(&format!("FAILED with seed {}: {failure}\n", config.seed)),
        }
        text
    }

    fn json(&self) -> Value {
        let counters: serde_json::Map<String, Value> = Counter::ALL
            .iter()
            .map(|counter| (counter.name().to_owned(), self.tally.counters.get(*counter).into()))
            .collect();
        let failed = self.tally.failed.iter().map(|(config, failure)| {
            json!({ "seed": config.seed, "kind": format!("{:?}", failure.kind), "detail": failure.to_string() })
        });
        json!({
            "runs": self.tally.runs,
            "simulated_us": self.tally.simulated_us,
            "trace": format!("{:016x}", self.trace_hash),
            "counters": counters,
            "failures": failed.collect::<Vec<_>>(),
        })
    }
}

/// Maximum number of runs spent searching for a shorter failing run.
const SHRINK_RUNS: u32 = 300;
/// Number of trailing events printed for the shortest run.
const LINES_MAX: usize = 200;

/// Describes the shortest run found that fails in the same way, with its last events.
fn shortest(config: &Config) -> String {
    let Some(shrunk) = sim::shrink(config, SHRINK_RUNS) else { return String::new() };
    let traced = sim::run(&Config { trace: true, ..shrunk.config.clone() });
    let from = traced.lines.len().saturating_sub(LINES_MAX);
    let mut text = format!("\nthe shortest run found that fails as well: {}\n", shrunk.describe());
    text.push_str(&format!("its last events, of {}:\n", traced.lines.len()));
    traced.lines[from..].iter().for_each(|line| text.push_str(&format!("{line}\n")));
    text
}
