//! One side of a comparison: a cluster with its clients, which runs the steps of cases. Semicolons separate them.
//!
//! | step | effect |
//! |---|---|
//! | `grpc`, `rust` or `python OPERATION` | a line for that load program; beside etcd, the last two use its libraries |
//! | `bench FLAGS` | a load of `sinew bench` |
//! | `ctl ARGUMENTS [< INPUT] => TEXT` | `sinew` or `etcdctl`, whose output must have the text; `utl` is `etcdutl` |
//! | `5x`, `until` or `spawn COMMAND` | repeats a command; polls it without measuring it; runs it in the background |
//! | `sleep SECONDS` | waits |
//! | `stop`, `start members` | stops and starts the cluster |
//! | `start empty`, `start standby` | starts the single member `{target}`, the latter from `{folder}/snapshot` |
//! | `ours STEP`, `theirs STEP` | runs the step on one side only |
//!
//! A number that ends with `~` is scaled to the size of the trial. [`Side::expand`] has the placeholders.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::cases::{Case, Figure, Trial};
use super::figures::number;
use super::meter::{Figures, Sample, children_cpu_us, is_idle, memory_mib, wait_until_idle};
use super::options::Options;
use super::programs::Driver;
use super::scenario::{TIMEOUT, wait};
use crate::cluster::{Cluster, Process, clear, free_ports};
use crate::deployment::{Deployment, bench_key};

/// Limits the wait for a second without background work.
const IDLE_ATTEMPTS_MAX: usize = 30;
/// The length of [`IDLE`].
const IDLE_SECONDS: f64 = 0.5;
const IDLE: Case = Case::new(Figure::Idle, "idle", "sleep 0.5");

pub(super) struct Side<'a> {
    options: &'a Options,
    trial: &'a Trial,
    server: &'a Path,
    /// `ours` or `theirs`. Both binaries of `--against` are ours.
    role: &'static str,
    /// The files of the round, with an empty directory `archive`.
    folder: PathBuf,
    deployment: Deployment,
    /// The leader is first, so that clusters of one size have the same number of connections there.
    endpoints: Vec<String>,
    /// What the cluster does in an idle second.
    idle: Figures,
    round: Round,
}

/// What ends with a round.
#[derive(Default)]
struct Round {
    number: u32,
    commands_run: u32,
    seconds: f64,
    spare_port: u16,
    drivers: BTreeMap<String, Driver>,
    spawned: Vec<Process>,
    target: Option<Cluster>,
    commands_cpu_us: f64,
}

impl<'a> Side<'a> {
    /// Starts and fills the cluster.
    pub(super) fn start(options: &'a Options, trial: &'a Trial, is_first: bool, data: &Path) -> Result<Self, String> {
        let pair = trial.pair;
        let (server, setup, role) = match options.against.first() {
            _ if is_first => (&options.binary, pair.ours, "ours"),
            Some(other) => (other, pair.ours, "ours"),
            None if trial.uses_etcd(options) => (&options.etcd, pair.theirs, "theirs"),
            None => (&options.binary, pair.theirs, "theirs"),
        };
        let folder = data.join(if is_first { "sinew" } else { "reference" });
        let deployment = Deployment::start(server, &options.binary, setup, &folder.join("cluster"))?;
        if role == "ours" && pair.ranges > 1 {
            deployment.run("node list --wait")?;
            deployment.split_evenly(trial.group.keys / trial.divisor, pair.ranges)?;
            // Moves that balance the data would otherwise fall into some case.
            deployment.run("node pause")?;
        }
        let mut members = deployment.status()?;
        members.sort_by_key(|member| member["Status"]["leader"] != member["Status"]["header"]["member_id"]);
        let endpoints = members.iter().filter_map(|member| member["Endpoint"].as_str()).map(str::to_owned).collect();
        let round = Round { seconds: TIMEOUT.as_secs_f64(), ..Round::default() };
        let mut side = Self {
            options,
            trial,
            server,
            role,
            folder: folder.join("round"),
            deployment,
            endpoints,
            idle: Figures::new(),
            round,
        };
        clear(&side.folder)?;
        side.run(trial.group.preparation)?;
        Ok(side)
    }

    /// The result is subtracted from every case, so it must not include a burst of background work.
    pub(super) fn measure_idle_cost(&mut self) -> Result<(), String> {
        for _ in 0..IDLE_ATTEMPTS_MAX {
            wait_until_idle(&self.servers());
            let mut samples = [self.measure(&IDLE)?, self.measure(&IDLE)?];
            samples.sort_by(|one, other| one["cpu_us"].total_cmp(&other["cpu_us"]));
            let [lower, higher] = samples;
            if is_idle(higher["cpu_us"], Duration::from_secs(1), self.servers().len()) {
                self.idle = lower;
                return Ok(());
            }
        }
        Err("the servers do not become idle".to_owned())
    }

    /// Begins a round with new clients, in which timed loads take `seconds`.
    pub(super) fn prepare(&mut self, case: &Case, seconds: f64) -> Result<(), String> {
        self.round =
            Round { number: self.round.number + 1, seconds, spare_port: free_ports(1)?[0], ..Round::default() };
        clear(&self.folder)?;
        clear(&self.folder.join("archive"))?;
        case.preparation.iter().try_for_each(|steps| self.run(steps).map(drop))?;
        for step in self.own_steps(case.measured) {
            if let Some((name @ ("grpc" | "rust" | "python"), _)) = step.split_once(' ') {
                self.driver(name)?;
            }
        }
        wait_until_idle(&self.servers());
        Ok(())
    }

    /// Returns the figures for one operation. Work that the servers continue afterwards counts too.
    pub(super) fn measure(&mut self, case: &Case) -> Result<Figures, String> {
        // A scrape takes CPU time, so it is outside the two readings of the clocks.
        let mut before = Sample::default();
        self.scrape(&mut before);
        before.add_cpu(&self.servers(), &self.clients(), self.round.commands_cpu_us);
        let started = Instant::now();
        let report = self.run(case.measured)?;
        let elapsed = started.elapsed();
        if matches!(case.figure, Figure::Servers | Figure::Both) {
            wait_until_idle(&self.servers());
        }
        let mut after = Sample::default();
        after.add_cpu(&self.servers(), &self.clients(), self.round.commands_cpu_us);
        let idle_seconds = if case.figure == Figure::Idle { 0.0 } else { started.elapsed().as_secs_f64() };
        self.scrape(&mut after);

        let operations = number(&report, "/operations")?;
        let mut figures = after.since(&before);
        for (name, value) in &mut figures {
            // Most allocations of an idle server are those of the scrape, which happens once.
            let seconds = if name == "allocations" { idle_seconds.min(IDLE_SECONDS) } else { idle_seconds };
            *value = (*value - self.idle.get(name).unwrap_or(&0.0) * seconds).max(0.0) / operations;
        }
        let cpu_us = match case.figure {
            Figure::Servers | Figure::Idle => figures["server_cpu_us"],
            Figure::Client => figures["client_cpu_us"],
            Figure::Both => figures["server_cpu_us"] + figures["client_cpu_us"],
        };
        figures.insert("cpu_us".to_owned(), cpu_us);
        let rate = number(&report, "/ops_per_second").unwrap_or(operations / elapsed.as_secs_f64());
        figures.insert("ops_per_second".to_owned(), rate);
        figures.insert("server_memory_mib".to_owned(), memory_mib(&self.servers()));
        for name in ["p50", "p99"] {
            figures.extend(report["latency_us"][name].as_f64().map(|time| (format!("{name}_ms"), time / 1e3)));
        }
        Ok(figures)
    }

    /// Returns the report of the first step.
    pub(super) fn run(&mut self, steps: &str) -> Result<Value, String> {
        let steps = self.own_steps(steps);
        let run = |step| self.step(step).map_err(|cause| format!("`{step}` on {}: {cause}", self.server.display()));
        let reports = steps.into_iter().map(run).collect::<Result<Vec<_>, _>>()?;
        Ok(reports.into_iter().next().unwrap_or_default())
    }

    fn own_steps<'s>(&self, steps: &'s str) -> Vec<&'s str> {
        let own = |step: &'s str| match step.split_once(' ') {
            Some((role @ ("ours" | "theirs"), rest)) => (role == self.role).then_some(rest),
            _ => Some(step),
        };
        steps.split_terminator("; ").filter_map(own).collect()
    }

    fn step(&mut self, step: &str) -> Result<Value, String> {
        let line = self.expand(step);
        let (first, rest) = line.split_once(' ').unwrap_or((&line, ""));
        let cluster = &mut self.deployment.cluster;
        let nodes = 0..self.endpoints.len();
        let mut operations = 1.0;
        match (first, rest) {
            ("grpc" | "rust" | "python", _) => return self.driver(first)?.run(rest),
            ("bench", flags) => return self.bench(flags),
            ("sleep", seconds) => {
                operations = seconds.parse().expect("the table has a number of seconds");
                sleep(Duration::from_secs_f64(operations));
            }
            ("stop", _) => {
                nodes.clone().try_for_each(|at| cluster.terminate(at))?;
                // etcd exits by the signal, which counts as an error.
                wait("the exits", TIMEOUT, || Ok(nodes.clone().all(|at| cluster.has_stopped(at) != Ok(false))))?;
            }
            ("start", "members") => {
                nodes.clone().try_for_each(|at| cluster.restart(at))?;
                cluster.wait_ready()?;
            }
            ("start", kind) => self.round.target = Some(self.start_target(kind)?),
            ("spawn", command) => {
                let process = Process::spawn(&mut self.command(command), &self.folder.join("spawned.log"))?;
                self.round.spawned.push(process);
            }
            ("until", command) => wait("the output", TIMEOUT, || self.execute(command).map(|()| true))?,
            _ => {
                let repeated = step.split_once("x ").and_then(|(count, command)| Some((count.parse().ok()?, command)));
                let (count, command) = repeated.unwrap_or((1, step));
                let before_us = children_cpu_us();
                for _ in 0..count {
                    self.round.commands_run += 1;
                    self.execute(&self.expand(command))?;
                }
                self.round.commands_cpu_us += children_cpu_us() - before_us;
                operations = f64::from(count);
            }
        }
        Ok(json!({"operations": operations}))
    }

    fn expand(&self, step: &str) -> String {
        let mut text = String::new();
        for part in step.split_inclusive('~') {
            let start = part.trim_suffix('~').trim_end_matches(|letter: char| letter.is_ascii_digit());
            match part[start.len()..].strip_suffix('~').and_then(|digits| digits.parse::<u64>().ok()) {
                Some(size) => text.push_str(&format!("{start}{}", size / self.trial.divisor)),
                None => text.push_str(part),
            }
        }
        let placeholders = [
            ("{keys}", self.keys().to_string()),
            ("{last}", bench_key(self.keys() - 1)),
            ("{leader}", self.endpoints[0].clone()),
            ("{follower}", self.endpoints[self.endpoints.len() - 1].clone()),
            ("{target}", self.round.target.as_ref().map_or_default(Cluster::endpoints)),
            ("{spare}", format!("127.0.0.1:{}", self.round.spare_port)),
            ("{seconds}", self.round.seconds.to_string()),
            ("{round}", self.round.number.to_string()),
            ("{nth}", self.round.commands_run.to_string()),
        ];
        placeholders.iter().fold(text, |text, (name, value)| text.replace(name, value))
    }

    fn driver(&mut self, name: &str) -> Result<&mut Driver, String> {
        if !self.round.drivers.contains_key(name) {
            let driver = Driver::start(self.options, name, self.is_etcd(), &self.endpoints.join(","), self.keys())?;
            self.round.drivers.insert(name.to_owned(), driver);
        }
        Ok(self.round.drivers.get_mut(name).expect("it has been started"))
    }

    fn bench(&self, flags: &str) -> Result<Value, String> {
        let all = self.endpoints.join(",");
        let (flags, endpoints) = flags.split_once("--endpoints=").unwrap_or((flags, &all));
        let common = self.expand("bench --warmup=0 --duration={seconds}s --seed={round} --keys={keys}");
        let report = self.deployment.json(endpoints, &format!("{common} {flags}"))?;
        let load = &report["results"][0]["measurements"][0];
        if load["failed"] == 0 { Ok(load.clone()) } else { Err(format!("requests failed: {load}")) }
    }

    fn start_target(&self, kind: &str) -> Result<Cluster, String> {
        let folder = self.folder.join("target");
        if kind == "standby" {
            return Cluster::start_standby(&self.folder.join("snapshot"), self.server, &folder, 1);
        }
        Cluster::start(self.server, &folder, 1, if self.is_etcd() { &[][..] } else { &["serve"] }, false)
    }

    fn command(&self, line: &str) -> Command {
        let (program, arguments) = line.split_once(' ').expect("a command has arguments");
        let tool = self.server.with_file_name(format!("etcd{program}"));
        let mut command = Command::new(if self.is_etcd() && program != "server" { &tool } else { self.server });
        command.args(arguments.split_whitespace().map(|word| word.replace("{folder}", &self.folder.to_string_lossy())));
        // A developer's settings must not direct a command to another cluster.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        if !arguments.contains("--endpoints") {
            command.env("ETCDCTL_ENDPOINTS", self.endpoints.join(","));
        }
        command
    }

    fn execute(&self, line: &str) -> Result<(), String> {
        let (line, expected) = line.split_once(" => ").expect("the table has a text for each command");
        let (line, input) = line.split_once(" < ").unwrap_or((line, ""));
        let path = self.folder.join("input");
        let input = fs::write(&path, input).and_then(|()| File::open(&path)).map_err(|cause| cause.to_string())?;
        let output = self.command(line).stdin(input).output().map_err(|cause| cause.to_string())?;
        let text = String::from_utf8_lossy_owned([output.stderr, output.stdout].concat());
        if output.status.success() && text.contains(expected) {
            Ok(())
        } else {
            Err(format!("{}: {text:.500}", output.status))
        }
    }

    fn scrape(&self, sample: &mut Sample) {
        if !self.is_etcd() {
            sample.add_work(&self.deployment.cluster);
        }
    }

    fn is_etcd(&self) -> bool {
        self.server == self.options.etcd
    }

    fn keys(&self) -> u64 {
        self.trial.group.keys / self.trial.divisor
    }

    fn servers(&self) -> Vec<u32> {
        self.deployment.cluster.pids().chain(self.round.target.iter().flat_map(Cluster::pids)).collect()
    }

    /// The program `grpc` only provides load.
    fn clients(&self) -> Vec<u32> {
        let libraries = self.round.drivers.iter().filter(|(name, _)| *name != "grpc").map(|(_, driver)| driver.id());
        libraries.chain(self.round.spawned.iter().map(Process::id)).collect()
    }
}
