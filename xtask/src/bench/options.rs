//! The command line of `cargo xtask bench`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::cases::GROUPS;
use super::scenario::{SCENARIOS, Scenario};
use super::size::OPERATIONS;

const USAGE: &str = "usage: cargo xtask bench [SCENARIO] [FLAGS]
Without a scenario, it compares pairs of clusters:
  --only NAME,...      the tables or cases to measure, or `all` (default: one-partition,six-nodes)
  --binary FILE        the Sinew binary, which also runs `sinew bench` (default: target/dist/sinew)
  --etcd FILE          the etcd binary, 3.5.30 or later (default: etcd on the PATH)
  --against FILE       compare each case with the same case on this Sinew binary
  --library-load FILE  a build of the load generator on etcd-client (default: build it, which needs protoc)
  --duration SECONDS   the length of a round (default: 3)
  --rounds N           the number of rounds, whose medians are reported (default: 3)
  --output FILE        the results file (default: target/bench/comparison.json)
A scenario takes --binary, --duration and --rounds, whose defaults are its own, and:
  --data PERCENT       distance, moves, growth, large-store, kubernetes: the share of the data (default: 100)
  --gb N               size: the gigabytes of keys and values, from 0.01 to 1000 (required)
                       kubernetes: the gigabytes of ConfigMaps (default: 8.7)
  --only NAME,...      size: measure only these operations
                       kubernetes: run only these of the parts calls, nodes, nodes-etcd and configmaps
                       distance: measure only these of etcd, one-partition, six-nodes and nine-nodes,
                       and only these of the tables round-trips, bulk, operations and contention
                       scale-out: measure only these of the rows hashed, automatic, one-directory and factor-all
                       many-nodes: measure only counts or messages
  --round-trip MS      distance: the round trip between nodes, from 0 to 200 (default: 50)
  --cpu PERCENT        distance, table contention: limit each node to this share of a core
  --against FILE       scale-out, many-nodes: also measure this Sinew binary; the flag may be repeated
  --output FILE        scale-out: the results file (default: target/bench/scale-out.json)
  --etcd FILE          counts, distance, failover, floods, kubernetes: the etcd binary (default: etcd on the PATH)
  --apiserver FILE     kubernetes: kube-apiserver, with kubectl in the same directory (default: both on the PATH)
  --nodes N            console: the size of the cluster (default: 3)
  --serve FLAGS        console: the flags of its members (default: --partitions=16)
";
/// The flags of the comparisons. `size`, `kubernetes` and `distance` also take the first, and `scale-out` and
/// `many-nodes` two.
const COMPARISON_FLAGS: [&str; 3] = ["--only", "--against", "--library-load"];
/// The flags that only scenarios take.
const SCENARIO_FLAGS: [&str; 5] = ["--data", "--gb", "--apiserver", "--nodes", "--serve"];
/// The flags that only `distance` takes.
const DISTANCE_FLAGS: [&str; 2] = ["--round-trip", "--cpu"];

pub(super) struct Options {
    pub(super) scenario: Option<&'static Scenario>,
    pub(super) only: Vec<String>,
    pub(super) binary: PathBuf,
    pub(super) etcd: PathBuf,
    pub(super) apiserver: PathBuf,
    pub(super) against: Vec<PathBuf>,
    pub(super) library_load: Option<PathBuf>,
    pub(super) round_seconds: Option<f64>,
    pub(super) rounds: Option<u32>,
    pub(super) output: PathBuf,
    pub(super) data_percent: u64,
    pub(super) size_bytes: Option<u64>,
    pub(super) round_trip: Option<Duration>,
    pub(super) cpu_percent: Option<u32>,
    pub(super) nodes: u32,
    pub(super) serve_flags: String,
}

impl Options {
    pub(super) fn parse(target: &Path, arguments: &[&str]) -> Result<Self, String> {
        let scenario = SCENARIOS.iter().find(|scenario| arguments.first() == Some(&scenario.name));
        let (name, flags, foreign_flags) = match scenario {
            Some(Scenario { name: name @ ("size" | "kubernetes" | "distance"), .. }) => {
                (*name, &arguments[1..], &COMPARISON_FLAGS[1..])
            }
            Some(Scenario { name: name @ ("scale-out" | "many-nodes"), .. }) => {
                (*name, &arguments[1..], &COMPARISON_FLAGS[2..])
            }
            Some(scenario) => (scenario.name, &arguments[1..], &COMPARISON_FLAGS[..]),
            None => ("comparison", arguments, &SCENARIO_FLAGS[..]),
        };
        let mut options = Self {
            scenario,
            only: Vec::new(),
            binary: target.join("dist/sinew"),
            etcd: "etcd".into(),
            apiserver: "kube-apiserver".into(),
            against: Vec::new(),
            library_load: None,
            round_seconds: None,
            rounds: None,
            output: target.join(format!("bench/{name}.json")),
            data_percent: 100,
            size_bytes: None,
            round_trip: None,
            cpu_percent: None,
            nodes: 3,
            serve_flags: "--partitions=16".to_owned(),
        };
        for pair in flags.chunks(2) {
            match *pair {
                [flag, _] if foreign_flags.contains(&flag) || name != "distance" && DISTANCE_FLAGS.contains(&flag) => {
                    return Err(format!("{flag} does not apply\n{USAGE}"));
                }
                ["--only", names] => options.only.extend(names.split(',').map(str::to_owned)),
                ["--binary", path] => options.binary = path.into(),
                ["--etcd", path] => options.etcd = path.into(),
                ["--apiserver", path] => options.apiserver = path.into(),
                ["--against", path] => options.against.push(path.into()),
                ["--library-load", path] => options.library_load = Some(path.into()),
                ["--output", path] => options.output = path.into(),
                ["--duration", text] => {
                    let seconds =
                        text.trim_end_matches('s').parse().ok().filter(|value| (0.1..=3600.0).contains(value));
                    options.round_seconds = Some(seconds.ok_or("--duration must be from 0.1 to 3600 seconds")?);
                }
                ["--gb", text] => {
                    let gigabytes = text.parse::<f64>().ok().filter(|value| (0.01..=1000.0).contains(value));
                    options.size_bytes = Some((gigabytes.ok_or("--gb must be from 0.01 to 1000")? * 1e9) as u64);
                }
                ["--round-trip", text] => {
                    let time = text.parse().ok().filter(|value| *value <= 200).map(Duration::from_millis);
                    options.round_trip = Some(time.ok_or("--round-trip must be from 0 to 200 milliseconds")?);
                }
                [flag @ "--cpu", text] => options.cpu_percent = Some(count(flag, text)?),
                [flag @ "--rounds", text] => options.rounds = Some(count(flag, text)?),
                [flag @ "--data", text] => options.data_percent = count(flag, text)?.into(),
                [flag @ "--nodes", text] => options.nodes = count(flag, text)?,
                ["--serve", flags] => options.serve_flags = flags.to_owned(),
                _ => return Err(format!("unknown scenario or flag, or missing value: {}\n{USAGE}", pair[0])),
            }
        }
        if scenario.is_none() && options.against.len() > 1 {
            return Err("only `scale-out` and `many-nodes` take --against more than once".to_owned());
        }
        Ok(options)
    }
}

fn count(flag: &str, text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|count| (1..=100).contains(count)).ok_or_else(|| format!("{flag} must be from 1 to 100"))
}

/// The flags, the names that `--only` accepts, and the scenarios.
pub(super) fn usage() -> String {
    let mut text = format!("{USAGE}\ntables and their cases:\n");
    for groups in GROUPS.chunk_by(|a, b| a.table == b.table) {
        let names: Vec<_> = groups.iter().flat_map(|group| group.cases).map(|case| case.name).collect();
        text.push_str(&format!("  {:<15}{}\n", groups[0].table, names.join(" ")));
    }
    text.push_str("\nscenarios:\n");
    text.extend(SCENARIOS.iter().map(|scenario| format!("  {:<15}{}\n", scenario.name, scenario.about)));
    let operations: Vec<_> = OPERATIONS.iter().map(|operation| operation.name).collect();
    text.push_str(&format!("\noperations of `size`:\n  {}\n", operations.join(" ")));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_flags_are_rejected() {
        let parse = |line: &str| Options::parse(Path::new("target"), &line.split(' ').collect::<Vec<_>>());
        let options = parse("--duration 1.5s --rounds 5").unwrap();
        assert_eq!((options.round_seconds, options.rounds), (Some(1.5), Some(5)));
        assert_eq!(parse("scale-out --rounds 1").unwrap().output, Path::new("target/bench/scale-out.json"));
        assert_eq!(parse("size --gb 0.25 --only page").unwrap().size_bytes, Some(250_000_000));
        assert_eq!(parse("kubernetes --only nodes,calls").unwrap().only, ["nodes", "calls"]);
        assert_eq!(parse("scale-out --only hashed --against old --against older").unwrap().against.len(), 2);
        assert_eq!(parse("many-nodes --only counts --against old").unwrap().only, ["counts"]);
        assert!(parse("--against old --against older").is_err());
        let options = parse("distance --round-trip 0 --cpu 20").unwrap();
        assert_eq!((options.round_trip, options.cpu_percent), (Some(Duration::ZERO), Some(20)));
        for line in ["--cpu 20", "edge --round-trip 5", "distance --round-trip 201", "distance --cpu 0"] {
            assert!(parse(line).is_err(), "{line}");
        }
        for line in ["--gb 1", "size --gb 0", "size --gb NaN", "size --against old", "moves --only page"] {
            assert!(parse(line).is_err(), "{line}");
        }
        for line in ["edges", "edge --against old", "--data 5", "--apiserver file", "moves --data 0"] {
            assert!(parse(line).is_err(), "{line}");
        }
        for line in ["--rounds 0", "--duration NaN", "--duration 500ms", "--binary", "--fast yes"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
