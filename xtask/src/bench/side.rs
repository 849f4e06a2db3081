//! One side of a comparison: a filled cluster, and the measurement of one round on it.
//!
//! Invariant: work that the members continue after the load, such as a compaction, counts towards their CPU time. The
//! round waits for it, so that it does not slow down the other side.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use procfs::process::{Process, Stat};
use serde_json::Value;

use super::cases::Load;
use super::figures::{Figures, number};
use super::options::Options;
use super::work::{self, Work};
use crate::cluster::Cluster;
use crate::deployment::{Deployment, Setup};
use crate::output_of;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Members that use at most this much CPU time in a poll interval are idle. The kernel reports it in steps of 10 ms.
const IDLE_CPU_US_MAX: f64 = 20_000.0;
/// Limits the wait for idle members.
const POLLS_MAX: usize = 50;

pub(super) struct Side<'a> {
    options: &'a Options,
    deployment: Deployment,
    /// The flags of `sinew bench` that describe the keys and values.
    data: &'static str,
    is_sinew: bool,
}

impl<'a> Side<'a> {
    /// Starts the cluster and writes every key.
    pub(super) fn start(
        options: &'a Options,
        server: &Path,
        setup: Setup,
        data: &'static str,
        folder: &Path,
    ) -> Result<Self, String> {
        let deployment = Deployment::start(server, &options.binary, setup, folder)?;
        if setup.automatic_keys == 0 {
            deployment.prefill(data)?;
        }
        Ok(Self { options, deployment, data, is_sinew: server != options.etcd })
    }

    pub(super) fn measure(&self, load: Load, seed: u32, seconds: f64) -> Result<Figures, String> {
        let mut command = self.generator(load, seed, seconds)?;
        let sample = || self.is_sinew.then(|| work::sample(&self.deployment.cluster)).transpose();
        let before = sample()?;
        let cpu_before_us = cpu_us(&self.deployment.cluster)?;
        let output = output_of(&mut command)?;
        let cpu_during_us = cpu_us(&self.deployment.cluster)? - cpu_before_us;
        let memory_bytes = sum(&self.deployment.cluster, |stat| stat.rss)? * procfs::page_size();
        let cpu_after_us = self.wait_until_idle()?;
        let samples = before.zip(sample()?);

        let report: Value = serde_json::from_str(&output).map_err(|cause| format!("{command:?}: {cause}"))?;
        let report = report.pointer("/results/0/measurements/0").unwrap_or(&report);
        let number = |path| number(report, path);
        let operations = number("/operations")?;
        // The figure of `sinew bench` is more exact, because it excludes the setup of connections and watches.
        let cpu_us = report["server_cpu_us_per_op"].as_f64().unwrap_or(cpu_during_us / operations);
        Ok(Figures {
            ops_per_second: number("/ops_per_second")?,
            p50_ms: number("/latency_us/p50")? / 1e3,
            p99_ms: number("/latency_us/p99")? / 1e3,
            cpu_us: cpu_us + cpu_after_us / operations,
            memory_mib: memory_bytes as f64 / f64::from(1 << 20),
            failed: number("/failed")? as u64,
            work: samples.map(|(before, after)| Work::between(&before, &after, operations)).transpose()?,
        })
    }

    fn generator(&self, load: Load, seed: u32, seconds: f64) -> Result<Command, String> {
        // Connections are assigned in this order, so clusters of one size have the same number at their leader.
        let mut members = self.deployment.status()?;
        members.sort_by_key(|member| member["Status"]["leader"] != member["Status"]["header"]["member_id"]);
        if matches!(load, Load::AtFollower(_)) {
            members.reverse();
        }
        let endpoints = members.iter().filter_map(|member| member["Endpoint"].as_str()).collect::<Vec<_>>().join(",");
        let bench = |flags: &str| {
            let (data, pids) = (self.data, self.deployment.cluster.process_ids());
            let common = format!("-w json --warmup=0 --duration={seconds}s --seed={seed} --server-pids={pids}");
            self.deployment.command(&endpoints, &format!("bench {common} {data} --workload={flags}"))
        };
        Ok(match load {
            Load::Bench(flags) | Load::AtFollower(flags) => bench(flags),
            Load::WithMetadata(flags, metadata) => bench(&format!("{flags} --metadata={metadata}")),
            Load::Library(workload) => {
                let mut command =
                    Command::new(self.options.library_load.as_ref().expect("built before the first case"));
                command.args([&endpoints, workload, &seconds.to_string(), self.data]);
                command
            }
        })
    }

    /// Returns the CPU time that the members used until they were idle, in microseconds.
    fn wait_until_idle(&self) -> Result<f64, String> {
        let first = cpu_us(&self.deployment.cluster)?;
        let mut last = first;
        for _ in 0..POLLS_MAX {
            std::thread::sleep(POLL_INTERVAL);
            let now = cpu_us(&self.deployment.cluster)?;
            if now - last <= IDLE_CPU_US_MAX {
                break;
            }
            last = now;
        }
        Ok(last - first)
    }
}

/// The CPU time that all nodes have used, in microseconds.
pub(super) fn cpu_us(cluster: &Cluster) -> Result<f64, String> {
    Ok(sum(cluster, |stat| stat.utime + stat.stime)? as f64 * 1e6 / procfs::ticks_per_second() as f64)
}

fn sum(cluster: &Cluster, field: fn(Stat) -> u64) -> Result<u64, String> {
    let read = |pid: u32| Process::new(pid.cast_signed())?.stat().map(field);
    cluster.pids().map(|pid| read(pid).map_err(|cause| format!("process {pid}: {cause}"))).sum()
}
