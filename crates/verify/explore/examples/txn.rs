//! Runs searches and random walks over the transaction model; see [`USAGE`]. Exits with an error on a violation.
//!
//! `cargo run -p explore --profile planted -F examples --example txn -- --search recovery --defect X9`

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a command-line tool")]

use std::process::ExitCode;
use std::time::Instant;

use base::planted::{Defect, plant};
use explore::txn::{Situation, run, searches, walk};
use txn::CommitProtocol;

const USAGE: &str = "txn [--defect ID] and one of
    --walks N       random walks; also [--first SEED]
    --search NAME   an exhaustive search, or `all`; also [--protocol parallel|two-phase|three-phase]";

struct Arguments {
    protocols: Vec<CommitProtocol>,
    first: u64,
    walks: u64,
    search: Option<String>,
}

fn parse(mut command_line: impl Iterator<Item = String>) -> Option<Arguments> {
    let mut arguments = Arguments { protocols: CommitProtocol::ALL.to_vec(), first: 0, walks: 1000, search: None };
    while let Some(flag) = command_line.next() {
        let value = command_line.next()?;
        match flag.as_str() {
            "--protocol" => arguments.protocols = vec![value.parse().ok()?],
            "--defect" => plant(Some(Defect::from_id(&value)?)),
            "--first" => arguments.first = value.parse().ok()?,
            "--walks" => arguments.walks = value.parse().ok()?,
            "--search" => arguments.search = Some(value),
            _ => return None,
        }
    }
    Some(arguments)
}

fn run_walks(first: u64, count: u64) -> Result<(), String> {
    let start = Instant::now();
    let mut missed = Situation::ALL.to_vec();
    for seed in first..first + count {
        let covered = walk(seed).map_err(|found| found.to_string())?;
        missed.retain(|situation| !covered.contains(situation));
    }
    println!("{count} walks in {:.1?}; not covered: {missed:?}", start.elapsed());
    Ok(())
}

fn run_searches(name: &str, protocols: &[CommitProtocol]) -> Result<(), String> {
    let mut configs: Vec<_> = protocols.iter().copied().flat_map(searches).collect();
    configs.retain(|config| name == "all" || config.name == name);
    if configs.is_empty() {
        return Err(format!("no search is named {name:?}; the names are in src/txn/sets.rs"));
    }
    for config in configs {
        let start = Instant::now();
        let report = run(&config);
        println!("{} {}: {} states in {:.1?}", config.protocol, config.name, report.states, start.elapsed());
        if let Some(found) = report.counterexample {
            return Err(found.to_string());
        }
        if !report.is_exhausted || !report.missed.is_empty() {
            return Err(format!("the search is incomplete: {report:?}"));
        }
    }
    Ok(())
}

fn main() -> ExitCode {
    let Some(arguments) = parse(std::env::args().skip(1)) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let result = match &arguments.search {
        Some(name) => run_searches(name, &arguments.protocols),
        None => run_walks(arguments.first, arguments.walks),
    };
    if let Err(failure) = result {
        println!("{failure}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
