//! The work of a Sinew cluster for each operation, from its metrics and from `/proc`. Neither needs privileges.
//!
//! The figures include what an idle cluster does in the same time, and omit threads that exit between two samples.

use std::array::from_fn;
use std::collections::BTreeMap;

use procfs::process::{Process, Task};
use procfs::{ProcError, ProcResult};
use serde_json::{Value, json};

use super::figures::rounded;
use super::scenario::metric;
use crate::cluster::Cluster;
use crate::http::get;

/// A wake-up is a voluntary context switch, and a preemption is an involuntary one.
pub(super) const COUNTS: [&str; 5] = ["peer messages", "remote calls", "flushes", "wake-ups", "preemptions"];
pub(super) const THREAD_KINDS: [&str; 7] = ["node", "apply", "log", "client", "maintenance", "compaction", "other"];

/// CPU time in microseconds, in the order of [`THREAD_KINDS`].
type ThreadTimes = [f64; THREAD_KINDS.len()];

/// Each figure is divided by the number of operations of the whole cluster.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Work {
    /// The sums over all nodes, in the order of [`COUNTS`].
    pub(super) counts: [f64; COUNTS.len()],
    /// The node that used the most CPU time.
    pub(super) busiest: ThreadTimes,
    /// The leader of group 0, which runs the revision oracle.
    pub(super) leader: ThreadTimes,
}

/// The counters of one node at one moment.
pub(super) struct Sample {
    is_leader: bool,
    /// The first three of [`COUNTS`].
    metrics: [f64; 3],
    threads: BTreeMap<i32, Thread>,
}

#[derive(Clone, Copy, Default)]
struct Thread {
    kind: &'static str,
    cpu_us: f64,
    wake_ups: f64,
    preemptions: f64,
}

impl Work {
    pub(super) fn between(before: &[Sample], after: &[Sample], operations: f64) -> Result<Self, String> {
        let (mut counts, mut busiest, mut leader) = ([0.0; COUNTS.len()], ThreadTimes::default(), None);
        for (before, after) in before.iter().zip(after) {
            let growth = |field: &dyn Fn(Thread) -> f64| {
                let earlier = |id| before.threads.get(id).copied().unwrap_or_default();
                after.threads.iter().map(|(id, thread)| field(*thread) - field(earlier(id))).sum::<f64>() / operations
            };
            let [messages, calls, flushes] = from_fn(|at| (after.metrics[at] - before.metrics[at]) / operations);
            let own = [messages, calls, flushes, growth(&|it| it.wake_ups), growth(&|it| it.preemptions)];
            counts = from_fn(|at| counts[at] + own[at]);
            let times = THREAD_KINDS.map(|kind| growth(&|it| if it.kind == kind { it.cpu_us } else { 0.0 }));
            if times.iter().sum::<f64>() > busiest.iter().sum::<f64>() {
                busiest = times;
            }
            if before.is_leader && after.is_leader {
                leader = Some(times);
            }
        }
        Ok(Self { counts, busiest, leader: leader.ok_or("the leader of group 0 changed during a round")? })
    }

    pub(super) fn json(&self) -> Value {
        let named = |names: &[&str], values: &[f64]| -> Value {
            names.iter().zip(values).map(|(name, value)| (name.replace([' ', '-'], "_"), rounded(*value))).collect()
        };
        json!({
            "all_nodes": named(&COUNTS, &self.counts),
            "busiest_node_cpu_us": named(&THREAD_KINDS, &self.busiest),
            "leader_cpu_us": named(&THREAD_KINDS, &self.leader),
        })
    }
}

/// Reads the counters of each node.
pub(super) fn sample(cluster: &Cluster) -> Result<Vec<Sample>, String> {
    let read = |(pid, port): (u32, u16)| {
        let text = get(port, "/metrics")?;
        let required = |name: &str| metric(&text, name).ok_or_else(|| format!("port {port} has no metric {name}"));
        Ok(Sample {
            is_leader: required("etcd_server_is_leader")? > 0.0,
            metrics: [
                required("sinew_peer_sent_messages_total")?,
                // A member that has made no call lacks this metric.
                metric(&text, "sinew_remote_calls_total").unwrap_or_default(),
                required("etcd_disk_wal_fsync_duration_seconds_count")?,
            ],
            threads: read_threads(pid).map_err(|cause| format!("process {pid}: {cause}"))?,
        })
    };
    cluster.pids().zip(cluster.http_ports()).map(read).collect()
}

fn read_threads(pid: u32) -> ProcResult<BTreeMap<i32, Thread>> {
    let threads = Process::new(pid.cast_signed())?.tasks()?.map(|task| read_thread(&task?));
    // A thread may exit after it was listed.
    threads.filter(|thread| !matches!(thread, Err(ProcError::NotFound(_)))).collect()
}

fn read_thread(task: &Task) -> ProcResult<(i32, Thread)> {
    let status = task.status()?;
    let count = |field: Option<u64>| field.map(|count| count as f64).ok_or(ProcError::Incomplete(None));
    let thread = Thread {
        kind: kind_of(&status.name),
        // `schedstat` has nanoseconds, while `stat` has only steps of 10 ms.
        cpu_us: task.schedstat()?.sum_exec_runtime as f64 / 1e3,
        wake_ups: count(status.voluntary_ctxt_switches)?,
        preemptions: count(status.nonvoluntary_ctxt_switches)?,
    };
    Ok((task.tid, thread))
}

/// Linux keeps only the first 15 bytes of a thread's name.
fn kind_of(name: &str) -> &'static str {
    match name {
        "sinew-node" => "node",
        "sinew-apply" => "apply",
        "sinew-wal" => "log",
        "sinew-maintenan" => "maintenance",
        "sinew-compactio" => "compaction",
        _ if name.starts_with("sinew-client-") => "client",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(is_leader: bool, messages: f64, threads: &[(i32, &str, f64)]) -> Sample {
        let thread = |name, cpu_us| Thread { kind: kind_of(name), cpu_us, wake_ups: cpu_us / 2.0, preemptions: 0.0 };
        let threads = threads.iter().map(|&(id, name, cpu_us)| (id, thread(name, cpu_us))).collect();
        Sample { is_leader, metrics: [messages, 0.0, 0.0], threads }
    }

    #[test]
    fn work_is_the_growth_of_counters_although_threads_start_and_exit() {
        let before = [
            node(true, 5.0, &[(1, "sinew-node", 900.0)]),
            node(false, 5.0, &[(2, "sinew-client-0", 10.0), (3, "sinew-client-bl", 500.0)]),
        ];
        let mut after = [
            node(true, 25.0, &[(1, "sinew-node", 920.0)]),
            node(false, 15.0, &[(2, "sinew-client-0", 50.0), (4, "sinew-client-bl", 20.0)]),
        ];
        let work = Work::between(&before, &after, 10.0).unwrap();
        assert_eq!(work.counts, [3.0, 0.0, 0.0, 4.0, 0.0]);
        assert_eq!(work.json()["busiest_node_cpu_us"]["client"], 6.0);
        assert_eq!(work.json()["leader_cpu_us"]["node"], 2.0);

        (after[0].is_leader, after[1].is_leader) = (false, true);
        assert!(Work::between(&before, &after, 10.0).is_err());
    }
}
