//! The scenario `size`: what routine operations cost in a large store.
//!
//! `operations` has the steps, `data` the keys and values, `client` the requests, and `meter` the measurement.
//!
//! Invariant: only logs remain after a run, even if it fails or is interrupted. Every long loop therefore calls
//! [`sleep`], which fails after a signal.

mod client;
mod data;
mod meter;
mod operations;

use std::fs;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGINT, SIGTERM};

use super::scenario::{Run, report};
use crate::cluster::clear;
use data::{Compression, Data};
pub(super) use meter::{MEMBERS, list_files};
pub(super) use operations::OPERATIONS;
use operations::{Operation, Store};

/// The disk space for logs and reserves, which does not depend on the data.
const FIXED_DISK_BYTES: u64 = 1 << 30;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Ends a wait that makes no progress. Release 0.4 needs a quarter of an hour to split 4 GB.
const WAIT_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

static IS_INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

pub(super) fn measure(run: &Run) -> Result<(), String> {
    let bytes = run.options.size_bytes.ok_or("the scenario `size` needs --gb, such as `--gb 0.4`")?;
    let selected = select(&run.options.only)?;
    run.check_free_space(disk_bytes(&selected, bytes))?;
    with_cleanup(run, |folder| measure_all(run, &selected, bytes, folder))
}

/// Gives `work` a directory, of which only the logs in [`MEMBERS`] remain afterwards. A signal makes [`sleep`] fail.
pub(super) fn with_cleanup<T>(run: &Run, work: impl FnOnce(&Path) -> Result<T, String>) -> Result<T, String> {
    for signal in [SIGINT, SIGTERM] {
        let registered = signal_hook::flag::register(signal, IS_INTERRUPTED.clone());
        registered.map_err(|cause| format!("handling signal {signal}: {cause}"))?;
    }
    let folder = run.data.join("data");
    // Ctrl-C also stops the members, so the first error may be that of a request.
    let measured = work(&folder).map_err(|cause| check_signal().err().unwrap_or(cause));
    let removed = remove_data(&folder, &run.data).map_err(|cause| format!("removing {}: {cause}", folder.display()));
    match (measured, removed) {
        (Err(first), Err(second)) => Err(format!("{first}\n{second}")),
        (measured, removed) => removed.and(measured),
    }
}

/// No process is left when this returns.
fn measure_all(run: &Run, selected: &[&Operation], bytes: u64, folder: &Path) -> Result<(), String> {
    let mut data = Data::new(bytes)?;
    report(&format!("{} keys, {} MB of live data\n", data.keys, data.bytes / 1_000_000))?;
    report(&meter::header())?;
    for operations in selected.chunk_by(|a, b| a.compression == b.compression) {
        data.compression = operations[0].compression;
        clear(folder)?;
        let mut store = Store::load(run, &data, folder)?;
        operations.iter().try_for_each(|operation| store.measure(operation))?;
    }
    Ok(())
}

/// The named operations and their prerequisites, in the order in which they run. Without names, all operations.
fn select(names: &[String]) -> Result<Vec<&'static Operation>, String> {
    let find = |name: &String| {
        let found = OPERATIONS.iter().find(|operation| operation.name == name);
        found.ok_or_else(|| format!("unknown operation `{name}`: see `cargo xtask bench --help`"))
    };
    let named = names.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let is_needed = |name| named.iter().any(|operation| operation.name == name || operation.follows == Some(name));
    Ok(OPERATIONS.iter().filter(|operation| named.is_empty() || is_needed(operation.name)).collect())
}

fn disk_bytes(selected: &[&Operation], data_bytes: u64) -> u64 {
    let needed = selected.iter().map(|operation| match operation.compression {
        Compression::Twofold => operation.disk_factor * data_bytes,
        Compression::Tenfold => operation.disk_factor * data_bytes / 5,
    });
    needed.max().unwrap_or(0) + FIXED_DISK_BYTES
}

/// Removes `folder`, but moves the members' logs to `logs`.
fn remove_data(folder: &Path, logs: &Path) -> io::Result<()> {
    let members = folder.join(MEMBERS);
    if members.exists() {
        for entry in fs::read_dir(members)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::rename(entry.path(), logs.join(entry.file_name()))?;
            }
        }
    }
    if folder.exists() { fs::remove_dir_all(folder) } else { Ok(()) }
}

fn check_signal() -> Result<(), String> {
    if IS_INTERRUPTED.load(Ordering::Relaxed) { Err("interrupted".to_owned()) } else { Ok(()) }
}

/// Fails soon after a signal, even if `duration` is zero.
pub(super) fn sleep(duration: Duration) -> Result<(), String> {
    let deadline = Instant::now() + duration;
    loop {
        check_signal()?;
        match deadline.checked_duration_since(Instant::now()) {
            Some(remaining) => std::thread::sleep(remaining.min(POLL_INTERVAL)),
            None => return Ok(()),
        }
    }
}

/// Polls until `condition` holds. Unlike in other scenarios, its first error ends the wait, which may be very long.
fn wait(what: &str, interval: Duration, mut condition: impl FnMut() -> Result<bool, String>) -> Result<(), String> {
    let started = Instant::now();
    while !condition().map_err(|cause| format!("waiting for {what}: {cause}"))? {
        if started.elapsed() > WAIT_TIMEOUT {
            return Err(format!("waited {WAIT_TIMEOUT:?} for {what}"));
        }
        sleep(interval)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(names: &str) -> Result<Vec<&'static Operation>, String> {
        select(&names.split_terminator(',').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn operations_run_in_order_after_their_prerequisites() {
        let names: Vec<_> = check("split,page,hashkv").unwrap().iter().map(|operation| operation.name).collect();
        assert_eq!(names, ["hashkv", "overwrite", "page", "split"]);
        assert_eq!(check("").unwrap().len(), OPERATIONS.len());
        assert!(check("page,pages").is_err());
        for pair in OPERATIONS.windows(2) {
            assert!(pair[1].follows.is_none_or(|name| name == pair[0].name), "{}", pair[1].name);
        }
    }

    #[test]
    fn the_largest_selected_operation_determines_the_disk_space() {
        assert_eq!(disk_bytes(&check("load").unwrap(), 1000), FIXED_DISK_BYTES + 2000);
        assert_eq!(disk_bytes(&check("join").unwrap(), 1000), FIXED_DISK_BYTES + 400);
        assert_eq!(disk_bytes(&check("load,split,defrag").unwrap(), 1000), FIXED_DISK_BYTES + 5000);
    }
}
