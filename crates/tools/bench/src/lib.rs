//! `sinew bench`: a load generator for any server that implements the etcd v3 API.
//!
//! It uses HTTP/2 directly and runs on one thread, so it costs only a few microseconds per operation and the results
//! reflect the server.
//!
//! Invariant: every run is bounded in time and count. An operation takes this path:
//!
//! ```text
//! args -> Plan -> Side (one or two) -> load: clients, Pacer -> workload: Operation -> client: Channel -> server
//!                   |                                                                                       |
//!                   +-> processes: processor time, memory         Outcome <- settle <- response <-----------+
//!                   +-> Measurement -> compare: medians, ratios -> report
//! ```

mod args;
mod client;
mod keys;
mod load;
mod processes;
mod report;
mod side;
mod template;
mod workload;

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use connect::{rlimit, terminal};

pub use args::{BenchArgs, parse_duration};
use args::{Plan, WriteOut};
use report::{Report, Row, compare};
use side::Side;

/// Exit code for an invalid command line.
const EXIT_USAGE: u8 = 2;
/// Exit code after Ctrl-C, as shells expect it.
const EXIT_INTERRUPTED: u8 = 130;

/// Runs the load and prints the report.
///
/// Blocks, using its own runtime. Exit codes: 0 on success, 1 if no server is reachable or no operation succeeded, 2
/// for invalid arguments, 130 if interrupted.
pub fn run(args: BenchArgs) -> ExitCode {
    let plan = match Plan::new(args) {
        Ok(plan) => plan,
        Err(reason) => return failed(&reason, EXIT_USAGE),
    };
    // Each connection takes a descriptor.
    rlimit::raise();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&format!("cannot start: {error}"), 1),
    };
    let report = match runtime.block_on(measure(&plan)) {
        Ok(report) => report,
        Err(reason) => return failed(&reason, 1),
    };
    if let Err(error) = print(&report, &plan) {
        return failed(&format!("cannot write the report: {error}"), 1);
    }
    if report.is_interrupted {
        return ExitCode::from(EXIT_INTERRUPTED);
    }
    let is_idle = |row: &Row| row.measurements.iter().any(|measurement| measurement.operations == 0);
    if report.rows.iter().any(is_idle) {
        return failed("no operation succeeded", 1);
    }
    ExitCode::SUCCESS
}

/// All workloads on all sides.
async fn measure(plan: &Plan) -> Result<Report, String> {
    let interrupted = Arc::new(AtomicBool::new(false));
    tokio::spawn(watch_for_interrupt(Arc::clone(&interrupted)));
    let mut sides = vec![Side::connect("A", &plan.endpoints, &plan.server_pids, plan).await?];
    if !plan.compare_with.is_empty() {
        sides.push(Side::connect("B", &plan.compare_with, &[], plan).await?);
    }
    if plan.prefill {
        for side in &mut sides {
            side.prefill(plan, &interrupted).await?;
        }
    }
    let mut rows = Vec::new();
    for workload in &plan.workloads {
        let mut rounds = vec![Vec::new(); sides.len()];
        // Alternate, so that background activity on the machine affects both sides equally.
        for _ in 0..plan.rounds {
            for (side, measurements) in sides.iter_mut().zip(&mut rounds) {
                // An interrupted run keeps its completed rounds. The first round always runs, so there is something to
                // report.
                if !interrupted.load(Ordering::Relaxed) || measurements.is_empty() {
                    measurements.push(side.measure(*workload, plan, &interrupted).await?);
                }
            }
        }
        let measurements = rounds.iter().map(|rounds| compare::median_of_rounds(rounds)).collect();
        rows.push(Row { workload: *workload, measurements });
        if interrupted.load(Ordering::Relaxed) {
            break;
        }
    }
    let is_interrupted = interrupted.load(Ordering::Relaxed);
    Ok(Report { sides: sides.iter().map(Side::report).collect(), rows, is_interrupted })
}

/// The first Ctrl-C ends the load early, a second one the program.
async fn watch_for_interrupt(interrupted: Arc<AtomicBool>) {
    // If the handler cannot be installed, Ctrl-C keeps its default action.
    if tokio::signal::ctrl_c().await.is_ok() {
        interrupted.store(true, Ordering::Relaxed);
        if tokio::signal::ctrl_c().await.is_ok() {
            std::process::exit(EXIT_INTERRUPTED.into());
        }
    }
}

fn print(report: &Report, plan: &Plan) -> io::Result<()> {
    let text = match plan.write_out {
        WriteOut::Simple => report.text(plan),
        WriteOut::Json => format!("{:#}\n", report.json(plan)),
    };
    let mut out = terminal::stdout();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        // The reader closed the pipe.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

fn failed(reason: &str, code: u8) -> ExitCode {
    // If standard error is closed, the exit code still reports the failure.
    let _ = writeln!(terminal::stderr(), "sinew bench: {reason}");
    ExitCode::from(code)
}

#[cfg(test)]
mod test_server;
