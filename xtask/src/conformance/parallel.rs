//! Runs several checks at a time, because each spends much of its time waiting for elections, leases and timeouts.
//!
//! Each check is a process of its own, `xtask conformance --only NAME`. Concurrent ones have disjoint ports, and the
//! output of each is printed in one piece.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use crate::cluster::{PORTS_VARIABLE, port_range};
use crate::say;

/// The number of concurrent checks.
const WORKERS: u16 = 3;

/// Runs the command of each name, in order, with its output in the directory `logs`. A failure stops no other check;
/// the error has the output of all that failed.
pub(super) fn run(names: &[&str], logs: &Path, command: impl Fn(&str) -> Command + Sync) -> Result<(), String> {
    fs::create_dir_all(logs).map_err(|cause| format!("creating {}: {cause}", logs.display()))?;
    let (ports, next) = (port_range()?, AtomicUsize::new(0));
    let width = (ports.end - ports.start) / WORKERS;
    let work = &|worker: u16| -> Vec<String> {
        let start = ports.start + worker * width;
        let ports = format!("{start}..{}", start + width);
        let claimed = std::iter::from_fn(|| names.get(next.fetch_add(1, Ordering::Relaxed)));
        claimed.filter_map(|name| run_one(name, logs, command(name).env(PORTS_VARIABLE, &ports)).err()).collect()
    };
    let failures: Vec<String> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..WORKERS).map(|worker| scope.spawn(move || work(worker))).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker returns its errors")).collect()
    });
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

fn run_one(name: &str, logs: &Path, command: &mut Command) -> Result<(), String> {
    let (path, started) = (logs.join(name), Instant::now());
    let mut run = || -> std::io::Result<_> {
        let log = File::create(&path)?;
        let status = command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).status()?;
        Ok((status, fs::read(&path)?))
    };
    let (status, output) = run().map_err(|cause| format!("{name}, with output in {}: {cause}", path.display()))?;
    let (output, seconds) = (String::from_utf8_lossy(&output), started.elapsed().as_secs_f64());
    // CI repeats the last line in its summary.
    if !status.success() {
        return Err(format!("{output}conformance check {name} FAILED in {seconds:.0} s"));
    }
    say(&format!("{output}conformance check {name} passed in {seconds:.0} s"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_check_runs_and_each_failure_is_reported_with_its_output() {
        let logs = std::env::temp_dir().join(format!("sinew-conformance-{}", std::process::id()));
        let exit_with = |code: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", "echo output $0; exit $0", code]);
            command
        };
        assert_eq!(run(&["0"], &logs, exit_with), Ok(()));
        let error = run(&["1", "0", "2", "3", "4"], &logs, exit_with).expect_err("four checks fail");
        for code in 0..5 {
            assert_eq!(error.contains(&format!("output {code}\nconformance check {code} FAILED")), code > 0);
        }
        fs::remove_dir_all(logs).expect("the logs");
    }
}
