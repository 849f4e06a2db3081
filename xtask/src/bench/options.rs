//! The command line of `cargo xtask bench`.

use std::path::{Path, PathBuf};

use super::cases::GROUPS;

const USAGE: &str = "usage: cargo xtask bench [FLAGS]
  --only NAME,...      measure only these tables or cases
  --binary FILE        the Sinew binary, which also generates the load (default: target/dist/sinew)
  --etcd FILE          the etcd binary (default: etcd on the PATH)
  --against FILE       compare each case with the same case on this Sinew binary
  --library-load FILE  a build of the load generator on etcd-client (default: build it, which needs protoc)
  --duration SECONDS   the length of a round (default: 3 for the table `targets`, 2 for `library`, otherwise 1)
  --rounds N           the number of rounds, whose medians are reported (default: 3)
  --output FILE        the results file (default: target/bench/comparison.json)
";

pub(super) struct Options {
    pub(super) only: Vec<String>,
    pub(super) binary: PathBuf,
    pub(super) etcd: PathBuf,
    pub(super) against: Option<PathBuf>,
    pub(super) library_load: Option<PathBuf>,
    pub(super) round_seconds: Option<f64>,
    pub(super) rounds: u32,
    pub(super) output: PathBuf,
}

impl Options {
    pub(super) fn parse(target: &Path, arguments: &[&str]) -> Result<Self, String> {
        let mut options = Self {
            only: Vec::new(),
            binary: target.join("dist/sinew"),
            etcd: "etcd".into(),
            against: None,
            library_load: None,
            round_seconds: None,
            rounds: 3,
            output: target.join("bench/comparison.json"),
        };
        for pair in arguments.chunks(2) {
            match *pair {
                ["--only", names] => options.only.extend(names.split(',').map(str::to_owned)),
                ["--binary", path] => options.binary = path.into(),
                ["--etcd", path] => options.etcd = path.into(),
                ["--against", path] => options.against = Some(path.into()),
                ["--library-load", path] => options.library_load = Some(path.into()),
                ["--output", path] => options.output = path.into(),
                ["--duration", text] => {
                    let seconds =
                        text.trim_end_matches('s').parse().ok().filter(|value| (0.1..=3600.0).contains(value));
                    options.round_seconds = Some(seconds.ok_or("--duration must be from 0.1 to 3600 seconds")?);
                }
                ["--rounds", text] => {
                    let rounds = text.parse().ok().filter(|rounds| (1..=100).contains(rounds));
                    options.rounds = rounds.ok_or("--rounds must be from 1 to 100")?;
                }
                _ => return Err(format!("unknown flag or missing value: {}\n{USAGE}", pair[0])),
            }
        }
        Ok(options)
    }
}

/// The flags, and the names that `--only` accepts.
pub(super) fn usage() -> String {
    let mut text = format!("{USAGE}\ntables and their cases:\n");
    for groups in GROUPS.chunk_by(|a, b| a.table == b.table) {
        let names: Vec<_> = groups.iter().flat_map(|group| group.cases).map(|case| case.name).collect();
        text.push_str(&format!("  {:<13}{}\n", groups[0].table, names.join(" ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_flags_are_rejected() {
        let parse = |line: &str| Options::parse(Path::new("target"), &line.split(' ').collect::<Vec<_>>());
        let options = parse("--duration 1.5s --rounds 5").unwrap();
        assert_eq!((options.round_seconds, options.rounds), (Some(1.5), 5));
        for line in ["--rounds 0", "--duration NaN", "--duration 500ms", "--binary", "--fast yes"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
