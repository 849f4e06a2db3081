//! The counters of processes, from their CPU clocks, from `/proc` and from Sinew's metrics. None needs privileges.
//!
//! A process that is not running has no counters, so that a case can measure a start.

use std::collections::BTreeMap;
use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use nix::time::ClockId;
use nix::unistd::Pid;
use procfs::process::Process;

use super::scenario::metric;
use crate::cluster::Cluster;
use crate::http::get;

/// Longer than the 100 ms after which etcd commits its writes.
const POLL_INTERVAL: Duration = Duration::from_millis(120);
/// A server that uses at most this much CPU time per second is idle.
const IDLE_CPU_US_MAX: f64 = 25_000.0;
/// Limits the wait for idle servers.
const POLLS_MAX: usize = 40;
const METRICS: [(&str, &str); 7] = [
    ("peer_messages", "sinew_peer_sent_messages_total"),
    ("peer_bytes", "sinew_peer_sent_bytes_total"),
    ("allocations", "sinew_allocations_total"),
    ("rows", "sinew_rows_written_total"),
    ("entries", "sinew_commands_applied_total"),
    ("remote_calls", "sinew_remote_calls_total"),
    ("flushes", "etcd_disk_wal_fsync_duration_seconds_count"),
];

/// Measurements by their names in the results file.
pub(super) type Figures = BTreeMap<String, f64>;

/// Counters by their process or thread and the name of their figure.
#[derive(Default)]
pub(super) struct Sample(BTreeMap<(u32, String), f64>);

impl Sample {
    /// Adds the CPU time of processes, which includes their threads that have exited, and the bytes that they wrote.
    pub(super) fn add_cpu(&mut self, servers: &[u32], clients: &[u32], commands_cpu_us: f64) {
        for &pid in servers {
            self.add(pid, "server_cpu_us", cpu_us([pid]));
            let io = Process::new(pid.cast_signed()).and_then(|process| process.io());
            self.add(pid, "written_bytes", io.map_or(0.0, |io| io.wchar as f64));
        }
        self.add(0, "client_cpu_us", commands_cpu_us + cpu_us(clients.iter().copied()));
    }

    /// Adds the metrics of Sinew's nodes, and the CPU time and the wake-ups of their threads.
    pub(super) fn add_work(&mut self, cluster: &Cluster) {
        for (at, (pid, port)) in cluster.pids().zip(cluster.http_ports()).enumerate() {
            let Ok(text) = get(port, "/metrics") else { continue };
            for (name, series) in METRICS {
                self.add(pid, name, metric(&text, series).unwrap_or_default());
            }
            let is_leader = metric(&text, "etcd_server_is_leader") == Some(1.0);
            let node = if is_leader { "leader".to_owned() } else { format!("node{at}") };
            for task in
                Process::new(pid.cast_signed()).and_then(|process| process.tasks()).into_iter().flatten().flatten()
            {
                let (Ok(status), Ok(times)) = (task.status(), task.schedstat()) else { continue };
                let id = task.tid.cast_unsigned();
                let kind = if status.name.starts_with("sinew-client") { "sinew-client" } else { &status.name };
                self.add(id, &format!("thread_cpu_us/{node}/{kind}"), times.sum_exec_runtime as f64 / 1e3);
                self.add(id, "wake_ups", status.voluntary_ctxt_switches.unwrap_or_default() as f64);
            }
        }
    }

    /// The growth of each figure. It omits the threads that have exited since.
    pub(super) fn since(&self, earlier: &Self) -> Figures {
        let mut figures = Figures::new();
        for (counter, value) in &self.0 {
            *figures.entry(counter.1.clone()).or_default() += value - earlier.0.get(counter).unwrap_or(&0.0);
        }
        figures
    }

    fn add(&mut self, id: u32, name: &str, value: f64) {
        self.0.insert((id, name.to_owned()), value);
    }
}

pub(super) fn cpu_us(pids: impl IntoIterator<Item = u32>) -> f64 {
    let read = |pid: u32| ClockId::pid_cpu_clock_id(Pid::from_raw(pid.cast_signed())).and_then(ClockId::now).ok();
    pids.into_iter().filter_map(read).map(|time| time.num_microseconds() as f64).sum()
}

/// The CPU time of all commands that this process has waited for.
pub(super) fn children_cpu_us() -> f64 {
    let usage = getrusage(UsageWho::RUSAGE_CHILDREN).expect("the arguments are valid");
    (usage.user_time() + usage.system_time()).num_microseconds() as f64
}

pub(super) fn memory_mib(pids: &[u32]) -> f64 {
    let read = |pid: &u32| Process::new(pid.cast_signed()).ok()?.status().ok()?.vmrss;
    pids.iter().filter_map(read).sum::<u64>() as f64 / 1024.0
}

pub(super) fn is_idle(cpu_us: f64, elapsed: Duration, servers: usize) -> bool {
    cpu_us <= IDLE_CPU_US_MAX * elapsed.as_secs_f64() * servers as f64
}

pub(super) fn wait_until_idle(servers: &[u32]) {
    for _ in 0..POLLS_MAX {
        let before_us = cpu_us(servers.iter().copied());
        std::thread::sleep(POLL_INTERVAL);
        if is_idle(cpu_us(servers.iter().copied()) - before_us, POLL_INTERVAL, servers.len()) {
            break;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_is_the_growth_of_counters_although_threads_start_and_exit() {
        let sample =
            |threads: [(u32, f64); 2]| Sample(threads.map(|(id, time)| ((id, "time".to_owned()), time)).into());
        assert_eq!(sample([(1, 50.0), (3, 20.0)]).since(&sample([(1, 10.0), (2, 500.0)]))["time"], 60.0);
    }
}
