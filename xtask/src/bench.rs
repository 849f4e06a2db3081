//! `cargo xtask bench`: measures the comparisons of `docs/performance.md` on local clusters.
//!
//! `cases` lists them, `side` measures one cluster, and `tables` formats the results. The two sides of a comparison
//! run at the same time and take the load alternately, so that a change in the machine's speed affects both.
//! `scenario` has the benchmarks with a method of their own.

mod backup;
mod cases;
mod cpu_quota;
mod distance;
mod edge;
mod elastic;
mod etcd_version;
mod failover;
mod figures;
mod floods;
mod kubernetes;
mod leases;
mod limits;
mod options;
mod queues;
mod ranges;
mod recovery;
mod scale_out;
mod scenario;
mod side;
mod size;
mod tables;
mod work;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use procfs::{CpuInfo, Current, Meminfo};
use serde_json::{Value, json};

use crate::cluster::clear;
use crate::deployment::Setup;
use crate::{cargo, output_of, say, target};
pub(crate) use cases::DEFAULT_TABLES;
use cases::{Case, Group, Load, Reference};
use figures::Figures;
use options::Options;
use side::Side;
pub(crate) use tables::format_number;

/// The length of the unmeasured round that precedes the others, relative to theirs.
const WARMUP_SHARE: f64 = 0.2;
/// The default number of rounds of a comparison.
const ROUNDS: u32 = 3;
/// The default length of each.
const ROUND_SECONDS: f64 = 3.0;

/// The result of one case.
struct Comparison {
    table: &'static str,
    case: &'static Case,
    /// The name of the second side.
    reference: &'static str,
    round_seconds: f64,
    ours: Figures,
    theirs: Figures,
}

/// Measures the cases that the arguments select, writes the results file and prints the tables.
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
    let selected = cases::select(&options.only)?;
    let mut results = describe_run(&options, selected.iter().any(|(group, _)| group.reference == Reference::Etcd))?;
    let work = target(root).join("bench");
    let uses_library = selected.iter().flat_map(|(_, cases)| cases).any(|case| matches!(case.load, Load::Library(_)));
    if uses_library && options.library_load.is_none() {
        options.library_load = Some(build_library_load(root, &work)?);
    }
    let (started, data) = (Instant::now(), work.join("clusters"));
    let (mut comparisons, mut errors) = (Vec::new(), Vec::new());
    for (group, cases) in selected {
        let names = cases.iter().map(|case| case.name).collect::<Vec<_>>().join(",");
        say(&format!("==> {names} (at {} s)", started.elapsed().as_secs()));
        if let Err(cause) = measure_group(&options, group, &cases, &data, &mut comparisons) {
            say(&cause);
            errors.push(names);
        }
        results["comparisons"] = comparisons.iter().map(Comparison::json).collect();
        write(&options.output, &results)?;
    }
    print(&tables::markdown(&comparisons))?;
    say(&format!("wrote {} after {} s", options.output.display(), started.elapsed().as_secs()));
    clear(&data)?;
    if errors.is_empty() { Ok(()) } else { Err(format!("incomplete, see the errors above: {}", errors.join(","))) }
}

fn measure_group(
    options: &Options,
    group: &Group,
    cases: &[&'static Case],
    data: &Path,
    comparisons: &mut Vec<Comparison>,
) -> Result<(), String> {
    let (reference, server, setup) = match (options.against.first(), group.reference) {
        (Some(other), _) => ("other binary", other, group.setup),
        (None, Reference::Etcd) => {
            ("etcd", &options.etcd, Setup { is_secured: group.setup.is_secured, ..Setup::plain("") })
        }
        (None, Reference::Sinew(name, setup)) => (name, &options.binary, setup),
    };
    let (ours, theirs) = std::thread::scope(|scope| {
        let theirs = scope.spawn(|| Side::start(options, server, setup, group.data, &data.join("reference")));
        let ours = Side::start(options, &options.binary, group.setup, group.data, &data.join("sinew"));
        (ours, theirs.join().expect("starting a cluster does not panic"))
    });
    let (ours, theirs) = (ours?, theirs?);
    let round_seconds = options.round_seconds.unwrap_or(ROUND_SECONDS);
    for case in cases {
        let their_load = if options.against.is_empty() { case.load.without_metadata() } else { case.load };
        let round = |seed, seconds| -> Result<_, String> {
            Ok((ours.measure(case.load, seed, seconds)?, theirs.measure(their_load, seed, seconds)?))
        };
        round(0, round_seconds * WARMUP_SHARE)?;
        let rounds = (1..=options.rounds.unwrap_or(ROUNDS)).map(|seed| round(seed, round_seconds));
        let (ours, theirs): (Vec<_>, Vec<_>) = rounds.collect::<Result<_, _>>()?;
        let (ours, theirs) = (Figures::median(&ours), Figures::median(&theirs));
        comparisons.push(Comparison { table: group.table, case, reference, round_seconds, ours, theirs });
    }
    Ok(())
}

impl Comparison {
    fn json(&self) -> Value {
        json!({
            "table": self.table,
            "name": self.case.name,
            "label": self.case.label,
            "compared_with": self.reference,
            "round_seconds": self.round_seconds,
            "sinew": self.ours.json(),
            "reference": self.theirs.json(),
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
    let rounds = options.rounds.unwrap_or(ROUNDS);
    Ok(json!({"sinew": sinew, "reference": reference, "machine": machine, "rounds": rounds}))
}

fn build_library_load(root: &Path, work: &Path) -> Result<PathBuf, String> {
    let folder = root.join(work).join("etcd-client");
    let manifest = "--manifest-path=tests/conformance/etcd_client/Cargo.toml";
    let arguments = ["build", "--release", "--locked", "--no-default-features", "--bin=load", manifest];
    cargo(root, &arguments, &[("CARGO_TARGET_DIR", &folder.to_string_lossy())])
        .map_err(|cause| format!("{cause}; the etcd-client library needs protoc"))?;
    Ok(folder.join("release/load"))
}

fn write(path: &Path, results: &Value) -> Result<(), String> {
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    let written = created.and_then(|()| fs::write(path, format!("{results:#}\n")));
    written.map_err(|cause| format!("writing {}: {cause}", path.display()))
}

fn print(text: &str) -> Result<(), String> {
    io::stdout().write_all(text.as_bytes()).map_err(|cause| format!("writing to standard output: {cause}"))
}
