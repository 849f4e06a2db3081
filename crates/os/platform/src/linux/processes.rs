//! Reads the state of processes from `/proc`.

use std::collections::BTreeMap;
use std::time::Duration;

use procfs::process::Process;
use procfs::{CurrentSI as _, KernelStats, ProcError, ProcResult};
use rustix::process::{Pid, getpid};

use crate::system::Memory;

pub(super) fn find(pid: u32) -> ProcResult<Process> {
    Process::new(i32::try_from(pid).map_err(|_| ProcError::NotFound(None))?)
}

pub(super) fn memory(process: &Process) -> ProcResult<Memory> {
    let status = process.status()?;
    let bytes = |kibibytes: u64| kibibytes.saturating_mul(1024);
    Ok(Memory { resident_bytes: status.vmrss.map(bytes), virtual_bytes: status.vmsize.map(bytes) })
}

pub(super) fn cpu_time(process: &Process) -> ProcResult<Duration> {
    let stat = process.stat()?;
    let ticks = stat.utime.saturating_add(stat.stime);
    Ok(Duration::from_millis(ticks.saturating_mul(1000) / procfs::ticks_per_second()))
}

pub(super) fn start_unix_seconds() -> ProcResult<f64> {
    let ticks_since_boot = Process::myself()?.stat()?.starttime;
    Ok(KernelStats::current()?.btime as f64 + ticks_since_boot as f64 / procfs::ticks_per_second() as f64)
}

/// The processes of a session.
pub(super) fn session_members(session: Pid) -> Vec<Pid> {
    all().into_iter().filter(|process| process.session == session.as_raw_pid()).map(|process| process.id).collect()
}

/// The descendants of this process that have not exited.
pub(super) fn descendants() -> Vec<Pid> {
    let mut children: BTreeMap<i32, Vec<Pid>> = BTreeMap::new();
    for process in all().into_iter().filter(|process| !process.has_exited) {
        children.entry(process.parent).or_default().push(process.id);
    }
    let mut found = children.remove(&getpid().as_raw_pid()).unwrap_or_default();
    let mut visited = 0;
    while let Some(parent) = found.get(visited) {
        found.extend(children.remove(&parent.as_raw_pid()).unwrap_or_default());
        visited += 1;
    }
    found
}

/// A process and its relations. Their IDs are 0 or -1 for some processes, which a `Pid` cannot hold.
struct Relations {
    id: Pid,
    parent: i32,
    session: i32,
    has_exited: bool,
}

/// Empty if /proc is missing or shows another PID namespace.
fn all() -> Vec<Relations> {
    let pid = |text: &str| Pid::from_raw(text.parse().ok()?);
    if std::fs::read_link("/proc/self").ok().and_then(|own| pid(own.to_str()?)) != Some(getpid()) {
        return Vec::new();
    }
    let read = |entry: std::fs::DirEntry| {
        let id = pid(entry.file_name().to_str()?)?;
        let stat = String::from_utf8_lossy_owned(std::fs::read(entry.path().join("stat")).ok()?);
        // After the name in parentheses come state, parent, process group and session; see proc_pid_stat(5).
        let fields: Vec<_> = stat.rsplit_once(") ")?.1.split(' ').take(4).collect();
        let [state, parent, _, session] = fields[..] else { return None };
        Some(Relations { id, parent: parent.parse().ok()?, session: session.parse().ok()?, has_exited: state == "Z" })
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}
