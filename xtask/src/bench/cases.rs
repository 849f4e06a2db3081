//! The comparisons that `cargo xtask bench` measures.
//!
//! Unless a case says otherwise, the load is the default of `sinew bench`: 64 clients on 8 connections, 10,000 keys and
//! values of 256 bytes.

use crate::deployment::{BY_DIRECTORY, BY_KEY, ONE_PARTITION, SECURED, SIX_NODES, Setup};
use Load::{AtFollower, Bench, Library, WithMetadata};
use Reference::{Etcd, Sinew};

/// The tables that are measured without `--only`.
pub(crate) const DEFAULT_TABLES: [&str; 2] = ["one-partition", "six-nodes"];

/// Cases that run one after another on the same two fresh clusters.
pub(super) struct Group {
    pub(super) table: &'static str,
    pub(super) setup: Setup,
    pub(super) reference: Reference,
    /// The flags of `sinew bench` that describe the keys and values.
    pub(super) data: &'static str,
    pub(super) cases: &'static [Case],
}

/// One row of a table.
pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) label: &'static str,
    pub(super) load: Load,
}

/// The second side of a comparison.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Reference {
    Etcd,
    /// The same binary with this name and configuration.
    Sinew(&'static str, Setup),
}

#[derive(Clone, Copy)]
pub(super) enum Load {
    /// A workload of `sinew bench`, followed by further flags. The first connection goes to the leader.
    Bench(&'static str),
    /// The same, but the first connection goes to a follower.
    AtFollower(&'static str),
    /// The same as `Bench`, with gRPC metadata that the reference does not receive.
    WithMetadata(&'static str, &'static str),
    /// A workload of the load generator on the `etcd-client` library. The group's data must be `--keys=N`.
    Library(&'static str),
}

const UNPARTITIONED: Reference = Sinew("one partition", ONE_PARTITION);
const MANY_PARTITIONS: Setup = Setup::plain("serve --partitions=256 --partition-rule==keys");
/// Each member lacks two thirds of the partitions.
const REMOTE: Setup = Setup::plain("serve --partitions=16 --replication-factor=1");
const DIRECTORIES: &str = "--directories=64";
const LARGE_VALUES: &str = "--keys=40 --value-size=1000000";
const TWO_PHASE: Setup = Setup::plain("serve --partitions=16 --partition-rule==keys --commit-protocol=two-phase");
const THREE_PHASE: Setup = Setup::plain("serve --partitions=16 --partition-rule==keys --commit-protocol=three-phase");
const FOUR_NODES: Setup =
    Setup { size: 4, ..Setup::plain("serve --partitions=16 --partition-rule==keys --replication-factor=3") };
const FOUR_ORDERED: Setup = Setup { size: 4, ordered_keys: 10_000, ..Setup::plain("serve --replication-factor=3") };
const ZIPF: Load = Bench("txn --keys=1000 --key-pattern=zipf");
const SHORT_RANGE: Load = Bench("range --range-keys=50 --clients=16");
const SATURATING_PUTS: Load = Bench("put --clients=2048 --connections=24");
const SATURATING_GETS: Load = Bench("get --clients=2048 --connections=24");
const SATURATING_TXNS: Load = Bench("txn --clients=2048 --connections=24");
const BOUNDED: Load = WithMetadata("get", "sinew-consistency=bounded=1s");
const SESSION: Load = WithMetadata("get", "sinew-consistency=session=1");
const EVENTUAL: Load = WithMetadata("get", "sinew-consistency=eventual");
const ACK_ALL: Load = WithMetadata("put", "sinew-ack=all");

/// The groups of a table are adjacent.
#[rustfmt::skip]
pub(super) const GROUPS: &[Group] = &[
    // Leases come last, because they stay attached to the keys.
    Group { table: "one-partition", setup: ONE_PARTITION, reference: Etcd, data: "--keys=40000", cases: &[
        case("one-put", "put, one partition", Library("put")),
        case("one-get", "linearizable get, one partition", Library("get")),
        case("one-range", "range of 50 keys, one partition", Library("range")),
        case("one-cas", "compare-and-swap, one partition", Library("cas")),
        case("one-txn", "two-key transaction, one partition", Library("txn")),
        case("one-lease", "lease grant and put, one partition", Library("lease")),
    ] },
    Group { table: "six-nodes", setup: SIX_NODES, reference: Etcd, data: "--keys=40000", cases: &[
        case("six-put", "put, six nodes", Library("put")),
        case("six-get", "linearizable get, six nodes", Library("get")),
        case("six-range", "range of 50 keys, six nodes", Library("range")),
        case("six-cas", "compare-and-swap, six nodes", Library("cas")),
        case("six-txn", "two-key transaction, six nodes", Library("txn")),
        case("six-lease", "lease grant and put, six nodes", Library("lease")),
    ] },
    Group { table: "saturation", setup: ONE_PARTITION, reference: Etcd, data: "--keys=40000", cases: &[
        case("one-put-saturated", "put, one partition", SATURATING_PUTS),
        case("one-get-saturated", "linearizable get, one partition", SATURATING_GETS),
        case("one-txn-saturated", "two-key transaction, one partition", SATURATING_TXNS),
    ] },
    Group { table: "saturation", setup: SIX_NODES, reference: Etcd, data: "--keys=40000", cases: &[
        case("six-put-saturated", "put, six nodes", SATURATING_PUTS),
        case("six-get-saturated", "linearizable get, six nodes", SATURATING_GETS),
        case("six-txn-saturated", "two-key transaction, six nodes", SATURATING_TXNS),
    ] },
    Group { table: "workloads", setup: ONE_PARTITION, reference: Etcd, data: "", cases: &[
        case("put", "put", Bench("put")),
        case("get", "linearizable get", Bench("get")),
    ] },
    Group { table: "workloads", setup: ONE_PARTITION, reference: Etcd, data: "", cases: &[
        case("range", "range of 50 keys", Bench("range --range-keys=50")),
        case("txn", "two-key transaction", Bench("txn")),
        case("mixed", "90 % get, 10 % put", Bench("mixed")),
        case("lease", "lease grant and put", Bench("lease")),
    ] },
    Group { table: "workloads", setup: ONE_PARTITION, reference: Etcd, data: LARGE_VALUES, cases: &[
        case("put-1mb", "put of 1 MB", Bench("put --clients=8")),
    ] },
    Group { table: "partitions", setup: BY_DIRECTORY, reference: UNPARTITIONED, data: DIRECTORIES, cases: &[
        case("put-16", "put, 16 partitions", Bench("put")),
        case("get-16", "get, 16 partitions", Bench("get")),
    ] },
    Group { table: "partitions", setup: BY_DIRECTORY, reference: UNPARTITIONED, data: "", cases: &[
        case("directory-put", "put, one directory", Bench("put")),
        case("directory-get", "get, one directory", Bench("get")),
        case("single-put-16", "put, one client", Bench("put --clients=1 --directories=64")),
    ] },
    // With the default cache, the current rows of about 100,000 keys stay in memory. These sizes are on either side.
    Group { table: "partitions", setup: MANY_PARTITIONS, reference: UNPARTITIONED, data: "--keys=50000", cases: &[
        case("range-256", "range of 50 in 50,000 keys, 256 partitions", SHORT_RANGE),
    ] },
    Group { table: "partitions", setup: MANY_PARTITIONS, reference: UNPARTITIONED, data: "--keys=200000", cases: &[
        case("range-256-uncached", "range of 50 in 200,000 keys, 256 partitions", SHORT_RANGE),
    ] },
    Group { table: "txns", setup: BY_KEY, reference: Etcd, data: "", cases: &[
        case("txn-16", "cross-partition transaction", Bench("txn")),
        case("txn-zipf", "cross-partition, Zipf 0.99", ZIPF),
    ] },
    Group { table: "txns", setup: FOUR_NODES, reference: Etcd, data: "", cases: &[
        case("txn-4-nodes", "cross-partition, four nodes", Bench("txn")),
        case("txn-4-nodes-zipf", "cross-partition, four nodes, Zipf 0.99", ZIPF),
    ] },
    Group { table: "txns", setup: FOUR_ORDERED, reference: Etcd, data: "", cases: &[
        case("txn-ordered", "four nodes, ordered partitions", Bench("txn")),
    ] },
    Group { table: "txns", setup: Setup { ordered_keys: 1000, ..FOUR_ORDERED }, reference: Etcd, data: "", cases: &[
        case("txn-ordered-zipf", "four nodes, ordered, Zipf 0.99", ZIPF),
    ] },
    Group { table: "protocols", setup: BY_KEY, reference: Etcd, data: "--keys=1000", cases: &[
        case("single-parallel", "`parallel`, one client", Bench("txn --clients=1")),
        case("parallel", "`parallel`", WithMetadata("txn --keys=10000", "sinew-commit=parallel")),
    ] },
    Group { table: "protocols", setup: TWO_PHASE, reference: Etcd, data: "", cases: &[
        case("two-phase", "`two-phase`", WithMetadata("txn", "sinew-commit=two-phase")),
        case("single-two-phase", "`two-phase`, one client", Bench("txn --clients=1")),
    ] },
    Group { table: "protocols", setup: THREE_PHASE, reference: Etcd, data: "", cases: &[
        case("three-phase", "`three-phase`", WithMetadata("txn", "sinew-commit=three-phase")),
        case("single-three-phase", "`three-phase`, one client", Bench("txn --clients=1")),
    ] },
    Group { table: "tls", setup: SECURED, reference: Etcd, data: "", cases: &[
        case("tls-put", "put with TLS", Bench("put")),
        case("tls-get", "get with TLS", Bench("get")),
    ] },
    Group { table: "tls", setup: SECURED, reference: Sinew("plain text", ONE_PARTITION), data: "", cases: &[
        case("tls-cost-put", "put with TLS", Bench("put")),
        case("tls-cost-get", "get with TLS", Bench("get")),
    ] },
    Group { table: "gateway", setup: ONE_PARTITION, reference: Etcd, data: "", cases: &[
        case("gateway-put", "put as JSON", Bench("put --gateway")),
        case("gateway-get", "get as JSON", Bench("get --gateway")),
    ] },
    Group { table: "consistency", setup: ONE_PARTITION, reference: Sinew("default", ONE_PARTITION), data: "", cases: &[
        case("bounded", "get, `bounded=1s`", BOUNDED),
        case("session", "get, `session=1`", SESSION),
        case("eventual", "get, `eventual`", EVENTUAL),
        case("ack-all", "put, `sinew-ack=all`", ACK_ALL),
    ] },
    Group { table: "consistency", setup: BY_KEY, reference: Sinew("default", BY_KEY), data: "", cases: &[
        case("bounded-16", "get, `bounded=1s`, 16 partitions", BOUNDED),
        case("session-16", "get, `session=1`, 16 partitions", SESSION),
        case("eventual-16", "get, `eventual`, 16 partitions", EVENTUAL),
        case("ack-all-16", "put, `sinew-ack=all`, 16 partitions", ACK_ALL),
    ] },
    Group { table: "one-client", setup: ONE_PARTITION, reference: Etcd, data: "--keys=1000", cases: &[
        case("leader-put", "put at the leader", Bench("put --clients=1")),
        case("follower-put", "put at a follower", AtFollower("put --clients=1")),
        case("follower-get", "get at a follower", AtFollower("get --clients=1")),
    ] },
    Group { table: "watches", setup: ONE_PARTITION, reference: Etcd, data: "--keys=1000", cases: &[
        case("watch-50", "50 watchers, 100 puts/s", Bench("watch --clients=8 --rate=100")),
        case("watch-busy", "50 watchers, 600 puts/s", Bench("watch --clients=8 --rate=600")),
        case("watch-500", "500 watchers, 50 puts/s", Bench("watch --clients=8 --rate=50 --watchers=500")),
    ] },
    Group { table: "remote", setup: REMOTE, reference: Sinew("local", BY_DIRECTORY), data: DIRECTORIES, cases: &[
        case("remote-put", "put, remote partitions", Bench("put")),
        case("remote-get", "get, remote partitions", Bench("get")),
    ] },
];

impl Load {
    pub(super) fn without_metadata(self) -> Self {
        match self {
            WithMetadata(flags, _) => Bench(flags),
            Bench(_) | AtFollower(_) | Library(_) => self,
        }
    }
}

/// The cases that `names` select by their own name or that of their table. The name `all` selects every case.
pub(super) fn select(names: &[String]) -> Result<Vec<(&'static Group, Vec<&'static Case>)>, String> {
    let defaults = DEFAULT_TABLES.map(str::to_owned);
    let names = if names.is_empty() { &defaults[..] } else { names };
    let selects = |name: &str, group: &Group, case: &Case| ["all", group.table, case.name].contains(&name);
    let is_known = |name: &str| GROUPS.iter().any(|group| group.cases.iter().any(|case| selects(name, group, case)));
    if let Some(name) = names.iter().find(|name| !is_known(name)) {
        return Err(format!("unknown table or case `{name}`: see `cargo xtask bench --help`"));
    }
    let groups = GROUPS.iter().map(|group| {
        let is_selected = |case: &&Case| names.iter().any(|name| selects(name, group, case));
        (group, group.cases.iter().filter(is_selected).collect::<Vec<_>>())
    });
    Ok(groups.filter(|(_, cases)| !cases.is_empty()).collect())
}

const fn case(name: &'static str, label: &'static str, load: Load) -> Case {
    Case { name, label, load }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(name: &str) -> Result<Vec<&'static str>, String> {
        Ok(select(&[name.to_owned()])?.into_iter().flat_map(|(_, cases)| cases).map(|case| case.name).collect())
    }

    #[test]
    fn a_name_selects_one_case_or_one_table() {
        for case in GROUPS.iter().flat_map(|group| group.cases) {
            assert_eq!(selected(case.name).unwrap(), [case.name]);
        }
        assert_eq!(selected("gateway").unwrap(), ["gateway-put", "gateway-get"]);
        assert!(selected("puts").unwrap_err().contains("`puts`"));
    }

    #[test]
    fn other_tables_than_the_default_ones_must_be_selected() {
        assert_eq!(select(&[]).unwrap().iter().map(|(group, _)| group.table).collect::<Vec<_>>(), DEFAULT_TABLES);
        assert_eq!(select(&["all".to_owned()]).unwrap().len(), GROUPS.len());
    }
}
