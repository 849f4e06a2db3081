//! Runs searches and random walks over the transaction model; see [`USAGE`]. Exits with an error on a violation.
//!
//! `cargo run -p explore --profile planted -F examples --example txn -- --protocol parallel --walks 10000 --defect X4`

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool")]

use std::process::ExitCode;
use std::time::Instant;

use base::planted::{Defect, plant};
use explore::txn::{CommitProtocol, Situation, WalkCoverage, follow, large, run, small, stage, walk};

const USAGE: &str = "txn [--protocol parallel|two-phase|three-phase] [--defect ID] and one of
    --walks N           random walks; also [--first SEED] [--steps N]
                        [--down yes: a partition loses its quorum permanently]
                        [--trace yes: print every step of a failing walk]
    --search small      exhaustive search within small bounds; also: large
    --follow FILE       replay a scenario: each line is a prefix of a step's description";

struct Arguments {
    protocols: Vec<CommitProtocol>,
    first: u64,
    walks: u64,
    steps: usize,
    down: bool,
    trace: bool,
    search: Option<String>,
    follow: Option<String>,
}

fn parse(mut command_line: impl Iterator<Item = String>) -> Option<Arguments> {
    let mut arguments = Arguments {
        protocols: CommitProtocol::ALL.to_vec(),
        first: 0,
        walks: 1000,
        steps: 1000,
        down: false,
        trace: false,
        search: None,
        follow: None,
    };
    while let Some(flag) = command_line.next() {
        let value = command_line.next()?;
        match flag.as_str() {
            "--protocol" => arguments.protocols = vec![value.parse().ok()?],
            "--defect" => plant(Some(Defect::from_id(&value)?)),
            "--first" => arguments.first = value.parse().ok()?,
            "--walks" => arguments.walks = value.parse().ok()?,
            "--steps" => arguments.steps = value.parse().ok()?,
            "--down" => arguments.down = value == "yes",
            "--trace" => arguments.trace = value == "yes",
            "--search" => arguments.search = Some(value),
            "--follow" => arguments.follow = Some(value),
            _ => return None,
        }
    }
    Some(arguments)
}

/// Runs the walks, and returns the first violation.
fn walks(arguments: &Arguments, protocol: CommitProtocol) -> Option<String> {
    let start = Instant::now();
    let mut walked = WalkCoverage::default();
    for seed in arguments.first..arguments.first + arguments.walks {
        match walk(protocol, seed, arguments.steps, arguments.down) {
            Ok(more) => walked = walked.and(more),
            Err(found) if arguments.trace => return Some(found.to_string()),
            Err(found) => return Some(format!("after {:.1?}: {}", start.elapsed(), found.violation)),
        }
    }
    let unseen: Vec<&Situation> = Situation::ALL.iter().filter(|situation| !walked.has(**situation)).collect();
    println!("{protocol}: {} walks in {:.1?}; not covered: {unseen:?}", arguments.walks, start.elapsed());
    None
}

fn searches(size: &str, protocol: CommitProtocol) -> Option<String> {
    for config in if size == "large" { large(protocol) } else { small(protocol) } {
        let start = Instant::now();
        let report = run(&config);
        println!("{}: {} states in {:.1?}", config.name, report.states, start.elapsed());
        if let Some(found) = report.counterexample {
            return Some(found.to_string());
        }
    }
    None
}

fn scenario(file: &str, protocol: CommitProtocol) -> Option<String> {
    let scenario = match std::fs::read_to_string(file) {
        Ok(scenario) => scenario,
        Err(error) => return Some(format!("{file}: {error}")),
    };
    follow(&stage(protocol), &scenario.lines().collect::<Vec<_>>())
}

fn main() -> ExitCode {
    let Some(arguments) = parse(std::env::args().skip(1)) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    for protocol in &arguments.protocols {
        let failure = match (&arguments.search, &arguments.follow) {
            (Some(size), _) => searches(size, *protocol),
            (None, Some(file)) => scenario(file, *protocol),
            (None, None) => walks(&arguments, *protocol),
        };
        if let Some(failure) = failure {
            println!("{failure}");
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}
