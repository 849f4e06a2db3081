//! The command line of `cargo xtask bench`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::scenario::{SCENARIOS, Scenario};
use super::size::OPERATIONS;
use super::table::GROUPS;

const USAGE: &str = "usage: cargo xtask bench [SCENARIO] [FLAGS]
Without a scenario, it measures the table of cases:
  --only NAME,...      groups, cases, first words of cases, or `all` (default: the groups that are not timed)
  --cluster NAME       only this cluster, such as one-member or six-nodes
  --size small|large   only this size
  --binary FILE        the Sinew binary (default: target/dist/sinew)
  --etcd FILE          etcd 3.5.30 or later, with etcdctl and etcdutl beside it (default: those on the PATH)
  --against FILE       compare each case with the same case on this Sinew binary
  --grpc-load FILE     a build of the load program on etcd-client (default: build it, which needs protoc)
  --rust-load FILE     a build of the example `load` of sinew-client (default: build it)
  --python FILE        a Python that has sinew-client and etcd-client-py (default: build and install them)
  --rounds N           the number of rounds, whose medians are reported (default: 1, and 3 in timed groups)
  --duration SECONDS   the length of a round in timed groups (default: 3)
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
  --round-trip MS      distance: the round trip between nodes, from 0 to 200 (default: 50)
  --cpu PERCENT        distance, table contention: limit each node to this share of a core
  --against FILE       scale-out: also measure this Sinew binary; the flag may be repeated
  --output FILE        scale-out: the results file (default: target/bench/scale-out.json)
  --etcd FILE          distance, failover, floods, kubernetes: the etcd binary (default: etcd on the PATH)
  --apiserver FILE     kubernetes: kube-apiserver, with kubectl in the same directory (default: both on the PATH)
";
/// The flags of the comparisons. `size`, `kubernetes` and `distance` also take the first, and `scale-out` two.
const COMPARISON_FLAGS: [&str; 7] =
    ["--only", "--against", "--cluster", "--size", "--grpc-load", "--rust-load", "--python"];
/// The flags that only scenarios take.
const SCENARIO_FLAGS: [&str; 3] = ["--data", "--gb", "--apiserver"];
/// The flags that only `distance` takes.
const DISTANCE_FLAGS: [&str; 2] = ["--round-trip", "--cpu"];

#[derive(Default)]
pub(super) struct Options {
    pub(super) scenario: Option<&'static Scenario>,
    pub(super) only: Vec<String>,
    pub(super) binary: PathBuf,
    pub(super) etcd: PathBuf,
    pub(super) apiserver: PathBuf,
    pub(super) against: Vec<PathBuf>,
    pub(super) cluster: Option<String>,
    pub(super) size: Option<String>,
    pub(super) grpc_load: Option<PathBuf>,
    pub(super) rust_load: Option<PathBuf>,
    pub(super) python: Option<PathBuf>,
    /// The directory of the package `sinew`, if it was built for this run.
    pub(super) python_path: Option<PathBuf>,
    pub(super) round_seconds: Option<f64>,
    pub(super) rounds: Option<u32>,
    pub(super) output: PathBuf,
    pub(super) data_percent: u64,
    pub(super) size_bytes: Option<u64>,
    pub(super) round_trip: Option<Duration>,
    pub(super) cpu_percent: Option<u32>,
}

impl Options {
    pub(super) fn parse(target: &Path, arguments: &[&str]) -> Result<Self, String> {
        let scenario = SCENARIOS.iter().find(|scenario| arguments.first() == Some(&scenario.name));
        let (name, flags, foreign_flags) = match scenario {
            Some(Scenario { name: name @ ("size" | "kubernetes" | "distance"), .. }) => {
                (*name, &arguments[1..], &COMPARISON_FLAGS[1..])
            }
            Some(Scenario { name: name @ "scale-out", .. }) => (*name, &arguments[1..], &COMPARISON_FLAGS[2..]),
            Some(scenario) => (scenario.name, &arguments[1..], &COMPARISON_FLAGS[..]),
            None => ("comparison", arguments, &SCENARIO_FLAGS[..]),
        };
        let mut options = Self {
            scenario,
            binary: target.join("dist/sinew"),
            etcd: "etcd".into(),
            apiserver: "kube-apiserver".into(),
            output: target.join(format!("bench/{name}.json")),
            data_percent: 100,
            ..Self::default()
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
                ["--cluster", name] => options.cluster = Some(name.to_owned()),
                ["--size", size @ ("small" | "large")] => options.size = Some(size.to_owned()),
                ["--grpc-load", path] => options.grpc_load = Some(path.into()),
                ["--rust-load", path] => options.rust_load = Some(path.into()),
                ["--python", path] => options.python = Some(path.into()),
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
                _ => return Err(format!("unknown scenario or flag, or missing value: {}\n{USAGE}", pair[0])),
            }
        }
        if scenario.is_none() && options.against.len() > 1 {
            return Err("only `scale-out` takes --against more than once".to_owned());
        }
        Ok(options)
    }
}

fn count(flag: &str, text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|count| (1..=100).contains(count)).ok_or_else(|| format!("{flag} must be from 1 to 100"))
}

/// The flags, the names that `--only` accepts, and the scenarios.
pub(super) fn usage() -> String {
    let mut text = format!("{USAGE}\ngroups and their cases:\n");
    for groups in GROUPS.chunk_by(|a, b| a.name == b.name) {
        let names: Vec<_> = groups.iter().flat_map(|group| group.cases).map(|case| case.name).collect();
        text.push_str(&format!(
            "  {:<15}{}{}\n",
            groups[0].name,
            if groups[0].is_timed { "(timed) " } else { "" },
            names.join(" ")
        ));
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
        assert!(parse("--against old --against older").is_err());
        let options = parse("distance --round-trip 0 --cpu 20").unwrap();
        assert_eq!((options.round_trip, options.cpu_percent), (Some(Duration::ZERO), Some(20)));
        for line in ["--cpu 20", "moves --round-trip 5", "distance --round-trip 201", "distance --cpu 0"] {
            assert!(parse(line).is_err(), "{line}");
        }
        for line in ["--gb 1", "size --gb 0", "size --gb NaN", "size --against old", "moves --only page"] {
            assert!(parse(line).is_err(), "{line}");
        }
        for line in ["move", "moves --against old", "--data 5", "--apiserver file", "moves --data 0"] {
            assert!(parse(line).is_err(), "{line}");
        }
        for line in ["--rounds 0", "--duration NaN", "--duration 500ms", "--binary", "--fast yes"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
