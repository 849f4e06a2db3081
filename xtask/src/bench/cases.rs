//! What a case consists of, and which cases the command line selects. `table` has the cases.

use super::options::Options;
use super::table::GROUPS;
use crate::deployment::Setup;

/// The small size of a case is this fraction of the large one.
const SMALL_DIVISOR: u64 = 10;

/// Cases that run one after another on the same two fresh clusters.
pub(super) struct Group {
    pub(super) name: &'static str,
    /// Whether it runs only on request, at one size, and in rounds of `--duration`.
    pub(super) is_timed: bool,
    pub(super) pairs: &'static [Pair],
    pub(super) keys: u64,
    /// The steps that precede the first case.
    pub(super) preparation: &'static str,
    pub(super) cases: &'static [Case],
}

/// The two clusters of a comparison.
pub(super) struct Pair {
    pub(super) name: &'static str,
    pub(super) ours: Setup,
    /// Our keys are split into this many ranges.
    pub(super) ranges: u64,
    /// The other cluster is etcd if this has no arguments.
    pub(super) theirs: Setup,
}

/// Each text is a list of the steps that `side` describes.
pub(super) struct Case {
    pub(super) name: &'static str,
    /// Its name in the chart.
    pub(super) label: &'static str,
    pub(super) figure: Figure,
    pub(super) preparation: &'static [&'static str],
    /// The first of these steps gives the number of operations.
    pub(super) measured: &'static str,
    pub(super) check: &'static str,
}

/// Whose CPU time a case compares.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Figure {
    Servers,
    /// That of commands and libraries.
    Client,
    Both,
    /// That of the servers, including their idle cost.
    Idle,
}

/// Some cases of a group, on one pair of clusters and at one size.
pub(super) struct Trial {
    pub(super) group: &'static Group,
    pub(super) pair: &'static Pair,
    pub(super) divisor: u64,
    pub(super) cases: Vec<&'static Case>,
}

impl Case {
    pub(super) const fn new(figure: Figure, name: &'static str, measured: &'static str) -> Self {
        Self { name, label: name, figure, preparation: &[], measured, check: "" }
    }

    pub(super) const fn after(self, preparation: &'static [&'static str]) -> Self {
        Self { preparation, ..self }
    }

    pub(super) const fn then(self, check: &'static str) -> Self {
        Self { check, ..self }
    }

    pub(super) const fn labelled(self, label: &'static str) -> Self {
        Self { label, ..self }
    }
}

impl Trial {
    pub(super) fn uses_etcd(&self, options: &Options) -> bool {
        options.against.is_empty() && self.pair.theirs.arguments.is_empty()
    }
}

pub(super) fn select(options: &Options) -> Result<Vec<Trial>, String> {
    let is_known = |name: &str| GROUPS.iter().any(|group| group.cases.iter().any(|case| selects(name, group, case)));
    if let Some(name) = options.only.iter().find(|name| !is_known(name)) {
        return Err(format!("unknown group or case `{name}`: see `cargo xtask bench --help`"));
    }
    let mut trials = Vec::new();
    for group in GROUPS.iter().filter(|group| !group.is_timed || !options.only.is_empty()) {
        let is_selected = |case| options.only.is_empty() || options.only.iter().any(|name| selects(name, group, case));
        let cases: Vec<_> = group.cases.iter().filter(|case| is_selected(case)).collect();
        let divisors: &[u64] = match options.size.as_deref() {
            _ if cases.is_empty() => &[],
            Some("small") if !group.is_timed => &[SMALL_DIVISOR],
            None if !group.is_timed => &[SMALL_DIVISOR, 1],
            _ => &[1],
        };
        for pair in group.pairs.iter().filter(|pair| options.cluster.as_ref().is_none_or(|name| name == pair.name)) {
            trials.extend(divisors.iter().map(|&divisor| Trial { group, pair, divisor, cases: cases.clone() }));
        }
    }
    if trials.is_empty() { Err("no selected case runs on this cluster".to_owned()) } else { Ok(trials) }
}

fn selects(name: &str, group: &Group, case: &Case) -> bool {
    let is_first_word = case.name.strip_prefix(name).is_some_and(|rest| rest.starts_with('-'));
    ["all", group.name, case.name].contains(&name) || is_first_word && !group.is_timed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(arguments: &[&str]) -> Result<Vec<(&'static str, u64)>, String> {
        let trials = select(&Options::parse("target".as_ref(), arguments)?)?;
        Ok(trials.iter().flat_map(|trial| trial.cases.iter().map(|case| (case.name, trial.divisor))).collect())
    }

    #[test]
    fn flags_select_cases_clusters_and_sizes() {
        assert_eq!(check(&["--only", "hashkv", "--cluster", "six-nodes"]).unwrap(), [("hashkv", 10), ("hashkv", 1)]);
        assert!(check(&["--only", "python", "--size", "small"]).unwrap().contains(&("python-put", 10)));
        assert_eq!(check(&["--only", "tls-put"]).unwrap(), [("tls-put", 1)]);
        assert!(!check(&[]).unwrap().contains(&("tls-put", 1)));
        assert!(check(&["--only", "puts"]).unwrap_err().contains("`puts`"));
        assert!(check(&["--cluster", "ten-nodes"]).is_err());
    }
}
