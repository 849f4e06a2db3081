//! `sinew check`: checks whether a correct store could have returned the responses in a history.
//!
//! The history comes from a file, or `check cluster` records one by running load against a cluster while faults are
//! injected.
//!
//! Invariant: only the `check` crate decides the verdict. Any verdict other than "possible" exits with code 1. A run
//! without a verdict exits with code 2, so that a script never mistakes an unreachable cluster for an inconsistent one.
//!
//! ```text
//! args ─► cluster: load ─► worker, holder, locker, watcher, overtaker ─► connection ─► any etcd endpoint
//!            │ nemesis        └─► recorder ─► FILE ─► check::check_all ─► report
//! ```

mod args;
mod cluster;
mod connection;
mod convert;
mod datascale;
mod load;
mod nemesis;
mod perf;
mod progress;
mod recorder;
mod report;

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;

use check::{History, Options, Property, Verdict, check_all, history};
use connect::{Failure, Format, Settings, terminal};

pub use args::CheckArgs;
use args::Command;
use report::Report;

/// Checks a history file or a cluster.
///
/// # Errors
/// There is no verdict ([`Failure::Usage`], whatever the reason), or it is not "possible" ([`Failure::Silent`]).
pub fn run(arguments: CheckArgs, settings: &Settings) -> Result<(), Failure> {
    // These do not check a history, and have their own exit codes.
    match &arguments.command {
        Some(Command::Perf(arguments)) => return perf::run(arguments, settings),
        Some(Command::Datascale(arguments)) => return datascale::run(arguments, settings),
        Some(Command::Cluster(_)) | None => {}
    }
    let report = verdict(arguments, settings).map_err(|failure| match failure {
        Failure::Request(reason) | Failure::Server(_, reason) => Failure::Usage(reason),
        Failure::Usage(_) | Failure::Exit(_) | Failure::Silent => failure,
    })?;
    if report.is_possible() { Ok(()) } else { Err(Failure::Silent) }
}

/// Checks the history and prints the report.
fn verdict(arguments: CheckArgs, settings: &Settings) -> Result<Report, Failure> {
    let is_json = match settings.style.format {
        Format::Simple => false,
        Format::Json => true,
        Format::Fields | Format::Table | Format::Protobuf => {
            return Err(Failure::Usage("unsupported output format for a verdict: use -w simple or -w json".to_owned()));
        }
    };
    let options = arguments.options();
    let report = match (arguments.command, arguments.history) {
        (Some(Command::Perf(_) | Command::Datascale(_)), _) => unreachable!("`run` handles these"),
        (Some(Command::Cluster(arguments)), _) => cluster::run(&arguments, settings, &options)?,
        (None, Some(path)) => Report { judged: judge(read(&path)?, &options), run: None },
        (None, None) => return Err(Failure::Usage("specify a history file, or use `check cluster`".to_owned())),
    };
    let text = if is_json { report.json() } else { report.text() };
    let mut out = terminal::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    Ok(report)
}

/// Verdicts, with the history they are about.
struct Judged {
    history: History,
    verdicts: Vec<(Property, Verdict)>,
}

fn judge(history: History, options: &Options) -> Judged {
    let verdicts = check_all(&history, options);
    Judged { history, verdicts }
}

/// Reads a history from a file, or from standard input for `-`.
fn read(path: &Path) -> Result<History, Failure> {
    let named = |reason: String| Failure::Usage(format!("{}: {reason}", path.display()));
    let input: Box<dyn BufRead> = if path.as_os_str() == "-" {
        Box::new(BufReader::new(io::stdin()))
    } else {
        Box::new(BufReader::new(File::open(path).map_err(|error| named(error.to_string()))?))
    };
    let history = history::read(input).map_err(|error| named(error.to_string()))?;
    if history.operations.is_empty() {
        return Err(named("contains no operations to check".to_owned()));
    }
    Ok(history)
}
