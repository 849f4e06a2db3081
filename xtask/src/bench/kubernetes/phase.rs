//! Runs the clients of one phase, measures them and the servers, and prints a row of a Markdown table.
//!
//! Invariant: every failed call is counted, and rates are those achieved. The costs of a process count until it is
//! killed, provided that [`Meter::sample`] precedes that.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use procfs::ProcResult;
use procfs::process::Process;

use super::api_server::ApiServer;
use super::connection::Connection;
use super::objects::{Failure, Objects};
use crate::bench::figures::median;
use crate::bench::format_number;
use crate::bench::scenario::report;
use crate::bench::size::{list_files, sleep};
use crate::deployment::Deployment;
use crate::say;

const HEADER: &str = "\
| phase | seconds | calls/s | failed | p50 ms | p99 ms | pause ms | store ms | store CPU s | us/call | peak MB \
| anonymous MB | disk MB | API CPU s | API MB |
|---|---|---|---|---|---|---|---|---|---|---|---|---|---|---|";
const STORE_LATENCY: [&str; 2] = ["etcd_request_duration_seconds_sum{", "etcd_request_duration_seconds_count{"];
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// The servers, and what they have used in the current phase.
pub(super) struct Meter<'a> {
    pub(super) server: ApiServer,
    pub(super) store: Deployment,
    folder: &'a Path,
    store_usage: Usage,
    server_usage: Usage,
    disk_bytes: u64,
}

/// The figures of a phase that are compared between stores.
pub(super) struct Summary {
    phase: &'static str,
    figures: [f64; 6],
}

pub(super) struct Client<'a> {
    connection: Connection,
    shared: &'a Shared,
    /// The end and the duration of each successful call.
    calls: Vec<(Instant, Duration)>,
}

#[derive(Default)]
pub(super) struct Shared {
    is_stopped: AtomicBool,
    calls: AtomicUsize,
    failures: AtomicUsize,
}

/// What a group of processes has used. Memory is the peak of the sum.
#[derive(Default)]
struct Usage {
    /// The first and the last sample of each process.
    cpu_ticks: BTreeMap<u32, (u64, u64)>,
    resident_kib: u64,
    /// Excludes mapped files, such as etcd's database.
    anonymous_kib: u64,
}

pub(super) fn compare(ours: &[Vec<Summary>], theirs: &[Vec<Summary>]) -> Result<(), String> {
    let (ours, theirs) = (medians(ours), medians(theirs));
    report("\nSinew relative to etcd\n\n| phase | p50 | p99 | store ms | us/call | peak MB | anonymous MB |")?;
    report("|---|---|---|---|---|---|---|")?;
    ours.iter().zip(theirs).try_for_each(|(ours, theirs)| {
        let ratios: Vec<_> = ours.figures.iter().zip(theirs.figures).map(|(a, b)| format!("{:.2}x", a / b)).collect();
        report(&format!("| {} | {} |", ours.phase, ratios.join(" | ")))
    })
}

/// The median of each figure over the rounds, which all have the same phases.
fn medians(rounds: &[Vec<Summary>]) -> Vec<Summary> {
    let of_phase = |(phase, first): (usize, &Summary)| {
        let of_figure = |figure: usize| median(&mut Vec::from_iter(rounds.iter().map(|it| it[phase].figures[figure])));
        Summary { phase: first.phase, figures: std::array::from_fn(of_figure) }
    };
    rounds.iter().take(1).flatten().enumerate().map(of_phase).collect()
}

impl<'a> Meter<'a> {
    /// Begins a table. The store's files are below `folder`.
    pub(super) fn new(title: &str, server: ApiServer, store: Deployment, folder: &'a Path) -> Result<Self, String> {
        report(&format!("\n{title}\n\n{HEADER}"))?;
        Ok(Self { server, store, folder, store_usage: Usage::default(), server_usage: Usage::default(), disk_bytes: 0 })
    }

    /// Creates all objects in order, as fast as possible.
    pub(super) fn create(&mut self, clients: usize, kinds: &[Objects]) -> Result<Summary, String> {
        let cursors: Vec<_> = kinds.iter().map(|_| AtomicUsize::new(0)).collect();
        let work = |client: &mut Client| {
            for (objects, cursor) in kinds.iter().zip(&cursors) {
                let numbers = std::iter::repeat_with(|| cursor.fetch_add(1, Ordering::Relaxed));
                for number in numbers.take_while(|number| *number < objects.count()) {
                    if client.is_stopped() {
                        return Ok(());
                    }
                    client.retry(|connection| objects.lock(number).write(connection))?;
                }
            }
            Ok(())
        };
        self.measure("create", clients, &work, |_| Ok(Duration::MAX))
    }

    /// Runs `work` in each client, and `event` beside them. The event returns how long the clients may continue.
    pub(super) fn measure(
        &mut self,
        phase: &'static str,
        clients: usize,
        work: &(dyn Fn(&mut Client) -> Result<(), String> + Sync),
        event: impl FnOnce(&mut Self) -> Result<Duration, String>,
    ) -> Result<Summary, String> {
        let (pid, port, before) = (self.server.pid(), self.server.port, self.server.metrics(STORE_LATENCY)?);
        self.store_usage = Usage::begin(self.store.cluster.pids())?;
        (self.server_usage, self.disk_bytes) = (Usage::begin([pid])?, 0);
        let (shared, started) = (&Shared::default(), Instant::now());
        let run_client = || {
            let mut client = Client::new(port, shared);
            work(&mut client).map(|()| client.calls).inspect_err(|_| shared.is_stopped.store(true, Ordering::Relaxed))
        };
        let calls = thread::scope(|scope| {
            let threads: Vec<_> = (0..clients).map(|_| scope.spawn(run_client)).collect();
            let is_done = || threads.iter().all(thread::ScopedJoinHandle::is_finished);
            let observed = event(self).and_then(|duration| self.observe(duration, shared, is_done));
            shared.is_stopped.store(true, Ordering::Relaxed);
            let calls = threads.into_iter().map(|thread| thread.join().expect("a client does not panic"));
            observed.and(calls.collect::<Result<Vec<_>, _>>())
        });
        let (calls, ended) = (calls?.concat(), Instant::now());
        self.sample()?;
        // A restart resets the metrics.
        let before = if self.server.pid() == pid { before } else { [0.0; 2] };
        let after = self.server.metrics(STORE_LATENCY)?;
        let store_ms = 1e3 * (after[0] - before[0]) / (after[1] - before[1]);
        self.report(phase, [started, ended], calls, shared.failures.load(Ordering::Relaxed), store_ms)
    }

    pub(super) fn sample(&mut self) -> Result<(), String> {
        self.store_usage.sample(self.store.cluster.pids()).map_err(|cause| format!("the store: {cause}"))?;
        self.server_usage.sample([self.server.pid()]).map_err(|cause| format!("the API server: {cause}"))?;
        let mut files = Vec::new();
        list_files(self.folder, &mut files).map_err(|cause| format!("listing {}: {cause}", self.folder.display()))?;
        self.disk_bytes = self.disk_bytes.max(files.iter().map(|(_, bytes)| bytes).sum());
        Ok(())
    }

    fn observe(&mut self, duration: Duration, shared: &Shared, is_done: impl Fn() -> bool) -> Result<(), String> {
        let (started, mut due) = (Instant::now(), PROGRESS_INTERVAL);
        while started.elapsed() < duration && !is_done() {
            if started.elapsed() > due {
                let (calls, megabytes) = (shared.calls.load(Ordering::Relaxed), self.disk_bytes / 1_000_000);
                say(&format!("after {due:?}: {calls} calls, {megabytes} MB on disk"));
                due += PROGRESS_INTERVAL;
            }
            self.sample()?;
            let sampled = Instant::now();
            while sampled.elapsed() < SAMPLE_INTERVAL && !is_done() {
                sleep(SAMPLE_INTERVAL / 20)?;
            }
        }
        Ok(())
    }

    fn report(
        &self,
        phase: &'static str,
        span: [Instant; 2],
        calls: Vec<(Instant, Duration)>,
        failures: usize,
        store_ms: f64,
    ) -> Result<Summary, String> {
        if calls.is_empty() {
            return Err(format!("no call succeeded in the phase `{phase}`"));
        }
        let (seconds, count) = ((span[1] - span[0]).as_secs_f64(), calls.len() as f64);
        let (mut ends, mut latencies): (Vec<_>, Vec<_>) = calls.into_iter().unzip();
        ends.extend(span);
        ends.sort_unstable();
        latencies.sort_unstable();
        let pause_ms = ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default().as_secs_f64() * 1e3;
        let [p50, p99] = [50, 99].map(|percent| latencies[latencies.len() * percent / 100].as_secs_f64() * 1e3);
        let [cpu_seconds, resident, anonymous] = self.store_usage.figures();
        let cost_us = cpu_seconds * 1e6 / count;
        let store = [cpu_seconds, cost_us, resident, anonymous, self.disk_bytes as f64 / 1e6];
        let cells = |figures: &[f64]| figures.iter().copied().map(format_number).collect::<Vec<_>>().join(" | ");
        report(&format!(
            "| {phase} | {} | {failures} | {} | {} | {} |",
            cells(&[seconds, count / seconds]),
            cells(&[p50, p99, pause_ms, store_ms]),
            cells(&store),
            cells(&self.server_usage.figures()[..2]),
        ))?;
        Ok(Summary { phase, figures: [p50, p99, store_ms, cost_us, resident, anonymous] })
    }
}

impl<'a> Client<'a> {
    pub(super) fn new(port: u16, shared: &'a Shared) -> Self {
        Self { connection: Connection::new(port), shared, calls: Vec::new() }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.shared.is_stopped.load(Ordering::Relaxed)
    }

    /// Makes a call. The inner error is a failed call, which has been counted. The outer error ends the run.
    pub(super) fn attempt<T>(
        &mut self,
        call: impl FnOnce(&mut Connection) -> Result<T, Failure>,
    ) -> Result<Result<T, String>, String> {
        let started = Instant::now();
        match call(&mut self.connection) {
            Ok(value) => {
                self.calls.push((Instant::now(), started.elapsed()));
                self.shared.calls.fetch_add(1, Ordering::Relaxed);
                Ok(Ok(value))
            }
            Err(Failure::Call(cause)) => {
                if self.shared.failures.fetch_add(1, Ordering::Relaxed) == 0 {
                    say(&format!("the first failed call: {cause}"));
                }
                sleep(RETRY_BACKOFF).map(|()| Err(cause))
            }
            Err(Failure::Loss(cause)) => Err(cause),
        }
    }

    /// Repeats a call until it succeeds, so that one stall does not end a long run.
    pub(super) fn retry<T>(&mut self, call: impl Fn(&mut Connection) -> Result<T, Failure>) -> Result<T, String> {
        let started = Instant::now();
        loop {
            sleep(Duration::ZERO)?;
            let result = self.attempt(&call)?;
            if result.is_ok() || self.is_stopped() || started.elapsed() > RETRY_TIMEOUT {
                return result;
            }
        }
    }
}

impl Usage {
    fn begin(pids: impl IntoIterator<Item = u32>) -> Result<Self, String> {
        let mut usage = Self::default();
        for pid in pids {
            let reset = fs::write(format!("/proc/{pid}/clear_refs"), "5");
            reset.map_err(|cause| format!("resetting the peak memory of process {pid}: {cause}"))?;
            let [ticks, ..] = read_process(pid)?;
            usage.cpu_ticks.insert(pid, (ticks, ticks));
        }
        Ok(usage)
    }

    fn sample(&mut self, pids: impl IntoIterator<Item = u32>) -> Result<(), String> {
        let (mut resident_kib, mut anonymous_kib) = (0, 0);
        for pid in pids {
            let [ticks, resident, anonymous] = read_process(pid)?;
            self.cpu_ticks.entry(pid).or_default().1 = ticks;
            resident_kib += resident;
            anonymous_kib += anonymous;
        }
        self.resident_kib = self.resident_kib.max(resident_kib);
        self.anonymous_kib = self.anonymous_kib.max(anonymous_kib);
        Ok(())
    }

    /// The CPU time in seconds, and the resident and the anonymous memory in megabytes.
    fn figures(&self) -> [f64; 3] {
        let ticks: u64 = self.cpu_ticks.values().map(|(first, last)| last - first).sum();
        let [resident, anonymous] = [self.resident_kib, self.anonymous_kib].map(|kib| kib as f64 * 1024.0 / 1e6);
        [ticks as f64 / procfs::ticks_per_second() as f64, resident, anonymous]
    }
}

/// The CPU time in ticks, and the peak resident and the current anonymous memory in KiB.
fn read_process(pid: u32) -> Result<[u64; 3], String> {
    let read = || -> ProcResult<_> {
        let process = Process::new(pid.cast_signed())?;
        Ok((process.stat()?, process.status()?))
    };
    let (stat, status) = read().map_err(|cause| format!("process {pid}: {cause}"))?;
    let (resident, anonymous) = status.vmhwm.zip(status.rssanon).ok_or_else(|| format!("process {pid} has exited"))?;
    Ok([stat.utime + stat.stime, resident, anonymous])
}
