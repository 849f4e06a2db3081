//! `cargo xtask bench`: compares the cost of each feature with etcd's, on local clusters.
//!
//! `table` lists the cases, `side` runs their steps on one cluster, `meter` reads its counters, and `report` formats
//! the results. The two sides of a comparison take the load alternately, so that a change in the machine's speed
//! affects both. `scenario` has the benchmarks with a method of their own.

mod cases;
mod cpu_quota;
mod distance;
mod elastic;
mod etcd_version;
mod failover;
mod figures;
mod floods;
mod kubernetes;
mod limits;
mod meter;
mod options;
mod programs;
mod queues;
mod recovery;
mod report;
mod scale_out;
mod scenario;
mod side;
mod size;
mod table;

use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use procfs::{CpuInfo, Current, Meminfo};
use serde_json::{Value, json};

use crate::cluster::clear;
use crate::{output_of, say, target};
use cases::{Case, Figure, Trial};
use meter::Figures;
use options::Options;
pub(crate) use report::format_number;
use side::Side;

/// The length of the unmeasured round that precedes those of a timed case, relative to theirs.
const WARMUP_SHARE: f64 = 0.2;
/// The default number of rounds of a timed case. Others have one.
const ROUNDS: u32 = 3;
/// The default length of each.
const ROUND_SECONDS: f64 = 3.0;

/// The result of one case.
struct Comparison<'a> {
    trial: &'a Trial,
    case: &'static Case,
    ours: Figures,
    theirs: Figures,
}

/// Measures the cases that the arguments select, writes the results file and prints the table.
///
/// # Errors
/// The arguments are invalid, a program is missing, or a case could not be measured. In the last event, the other
/// results are still reported.
pub fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    if arguments == ["--help"] {
        return print(&options::usage());
    }
    let mut options = Options::parse(&target(root), arguments)?;
    if let Some(scenario) = options.scenario {
        return scenario.run(root, &options);
    }
    let trials = cases::select(&options)?;
    let mut results = describe_run(&options, trials.iter().any(|trial| trial.uses_etcd(&options)))?;
    programs::build(root, &mut options, &trials)?;
    let started = Instant::now();
    let data = target(root).join("bench/clusters");
    let mut comparisons = Vec::new();
    for trial in &trials {
        let Trial { group, pair, divisor, .. } = trial;
        say(&format!("==> {}, {}, size 1/{divisor} (at {} s)", group.name, pair.name, started.elapsed().as_secs()));
        if let Err(cause) = run_trial(&options, trial, &data, &mut comparisons) {
            say(&cause);
        }
        results["comparisons"] = comparisons.iter().map(|comparison| comparison.json(&options)).collect();
        write(&options.output, &results)?;
    }
    print(&report::markdown(&comparisons))?;
    say(&format!("wrote {} after {} s", options.output.display(), started.elapsed().as_secs()));
    clear(&data)?;
    match trials.iter().map(|trial| trial.cases.len()).sum::<usize>() - comparisons.len() {
        0 => Ok(()),
        missing => Err(format!("{missing} measurements are missing: see the errors above")),
    }
}

fn run_trial<'a>(
    options: &Options,
    trial: &'a Trial,
    data: &Path,
    results: &mut Vec<Comparison<'a>>,
) -> Result<(), String> {
    let mut sides = on_both(&mut [true, false], |is_first| Side::start(options, trial, *is_first, data))?;
    on_both(&mut sides, Side::measure_idle_cost)?;
    let seconds = options.round_seconds.unwrap_or(ROUND_SECONDS);
    for case in &trial.cases {
        let mut measure = || -> Result<Vec<_>, String> {
            if trial.group.is_timed {
                run_round(&mut sides, case, seconds * WARMUP_SHARE)?;
            }
            let count = options.rounds.unwrap_or(if trial.group.is_timed { ROUNDS } else { 1 });
            (0..count).map(|_| run_round(&mut sides, case, seconds)).collect()
        };
        match measure() {
            Ok(rounds) => {
                results.push(Comparison { trial, case, ours: medians(&rounds, 0), theirs: medians(&rounds, 1) })
            }
            Err(cause) => say(&format!("{} failed: {cause}", case.name)),
        }
    }
    Ok(())
}

fn run_round(sides: &mut [Side; 2], case: &Case, seconds: f64) -> Result<[Figures; 2], String> {
    on_both(sides, |side| side.prepare(case, seconds))?;
    // Idle sides do not disturb each other.
    let figures = if case.figure == Figure::Idle {
        on_both(sides, |side| side.measure(case))?
    } else {
        [sides[0].measure(case)?, sides[1].measure(case)?]
    };
    on_both(sides, |side| side.run(case.check))?;
    Ok(figures)
}

fn on_both<S: Send, T: Send>(
    [first, second]: &mut [S; 2],
    work: impl Fn(&mut S) -> Result<T, String> + Sync,
) -> Result<[T; 2], String> {
    std::thread::scope(|scope| {
        let other = scope.spawn(|| work(second));
        Ok([work(first)?, other.join().expect("a side does not panic")?])
    })
}

fn medians(rounds: &[[Figures; 2]], side: usize) -> Figures {
    let values = |name| rounds.iter().filter_map(|round| round[side].get(name).copied()).collect::<Vec<_>>();
    let rounded = |value: f64| (value * 1e3).round() / 1e3;
    rounds[0][side].keys().map(|name| (name.clone(), rounded(figures::median(&mut values(name))))).collect()
}

impl Comparison<'_> {
    fn ratio(&self, figure: &str) -> f64 {
        self.ours[figure] / self.theirs[figure]
    }

    fn json(&self, options: &Options) -> Value {
        json!({
            "name": self.case.name,
            "label": format!("{}, {}", self.case.label, self.trial.pair.name.replace('-', " ")),
            "cluster": self.trial.pair.name,
            "size": 1.0 / self.trial.divisor as f64,
            "compared_with": if self.trial.uses_etcd(options) { "etcd" } else { "Sinew" },
            "sinew": self.ours,
            "reference": self.theirs,
        })
    }
}

/// Prints the versions of the programs, which checks that they start. Returns them with a description of the machine.
fn describe_run(options: &Options, has_etcd_cases: bool) -> Result<Value, String> {
    let version = |program: &Path, advice: &str| -> Result<String, String> {
        let output = output_of(Command::new(program).arg("--version")).map_err(|cause| format!("{cause}; {advice}"))?;
        Ok(output.lines().next().unwrap_or_default().replace(" Version:", ""))
    };
    let sinew = version(&options.binary, "run `cargo xtask dist`, or pass --binary")?;
    let reference = if options.against.is_empty() {
        has_etcd_cases.then(|| version(&options.etcd, "install etcd, or pass --etcd")).transpose()?
    } else {
        let versions = options.against.iter().map(|other| version(other, "--against takes a Sinew binary"));
        Some(versions.collect::<Result<Vec<_>, _>>()?.join(" and "))
    };
    let compared = reference.as_ref().map_or_default(|reference| format!(", compared with {reference}"));
    print(&format!("{sinew}{compared}\n\n"))?;
    if let Some(warning) = reference.as_deref().filter(|_| options.against.is_empty()).and_then(etcd_version::warning) {
        say(&warning);
    }
    let unreadable = |cause| format!("reading /proc: {cause}");
    let (cpu, memory) = (CpuInfo::current().map_err(unreadable)?, Meminfo::current().map_err(unreadable)?);
    let machine = json!({"cpu": cpu.model_name(0), "cores": cpu.num_cores(), "memory_mib": memory.mem_total >> 20});
    Ok(json!({"sinew": sinew, "reference": reference, "machine": machine}))
}

fn write(path: &Path, results: &Value) -> Result<(), String> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    let written = created.and_then(|()| fs::write(path, format!("{results:#}\n")));
    written.map_err(|cause| format!("writing {}: {cause}", path.display()))
}

fn print(text: &str) -> Result<(), String> {
    io::stdout().write_all(text.as_bytes()).map_err(|cause| format!("writing to standard output: {cause}"))
}
