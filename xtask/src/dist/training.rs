//! The fixed load from which profile-guided optimization learns which code is hot.
//!
//! Code that this load never runs is optimized for size, so every common kind of request should appear in it.

use std::path::Path;

use crate::cluster::clear;
use crate::deployment::{BY_DIRECTORY, BY_KEY, Deployment, ONE_PARTITION, SECURED, SIX_NODES, Setup};
use crate::{output_of, say};

/// Each cluster, and the flags of each run of `sinew bench` on it. A duration applies to each workload.
const LOADS: &[(Setup, &[&str])] = &[
    (
        ONE_PARTITION,
        &[
            "--workload=put,get --prefill --duration=3s",
            "--workload=stale-get,range,txn,cas,mixed,lease --range-keys=50 --duration=500ms",
            "--workload=put,get --clients=1 --duration=300ms",
            "--workload=put,get --gateway --duration=500ms",
            "--workload=watch --clients=8 --rate=200 --duration=1s",
            "--workload=put,get --prefix=large/ --value-size=500000 --keys=16 --clients=4 --duration=500ms",
        ],
    ),
    (BY_DIRECTORY, &["--workload=put,get --directories=64 --prefill --keys=4000 --duration=2s"]),
    (
        BY_KEY,
        &[
            "--workload=txn --duration=4s",
            "--workload=txn --keys=1000 --key-pattern=zipf --duration=2s",
            "--workload=range,cas,mixed,lease --range-keys=50 --duration=500ms",
            "--workload=watch --clients=8 --rate=200 --duration=500ms",
        ],
    ),
    (
        Setup { automatic_keys: 10_000, ..SIX_NODES },
        &["--workload=put,get,txn --duration=2s", "--workload=range,cas,lease --range-keys=50 --duration=1s"],
    ),
    // Most partitions are absent from each member, as in a large cluster.
    (
        Setup::plain("serve --partitions=16 --partition-rule==keys --replication-factor=1"),
        &["--workload=put,get --clients=256 --duration=2s", "--workload=txn,range --range-keys=50 --duration=1s"],
    ),
    (SECURED, &["--workload=put,get --keys=1000 --duration=750ms"]),
];

/// Runs the load with `binary` as both server and client, and with its data below `folder`.
pub(super) fn run(binary: &Path, folder: &Path) -> Result<(), String> {
    for (setup, loads) in LOADS {
        say(&format!("==> training: sinew {}{}", setup.arguments, if setup.is_secured { ", with TLS" } else { "" }));
        let deployment = Deployment::start(binary, binary, *setup, folder)?;
        for load in *loads {
            deployment.run(&format!("bench --warmup=0 --timeout=1m {load}"))?;
        }
        if *setup == ONE_PARTITION {
            maintain(&deployment, folder)?;
        }
        // A process writes its profile when it exits, and not when it is killed.
        deployment.cluster.stop()?;
    }
    clear(folder)
}

/// Deletes, compacts and saves a snapshot, which `sinew bench` does not do.
fn maintain(deployment: &Deployment, folder: &Path) -> Result<(), String> {
    deployment.run("del large/ --prefix --command-timeout=1m")?;
    let status = deployment.status()?;
    let member = status.first().ok_or("the status lists no member")?;
    let endpoint = member["Endpoint"].as_str().ok_or("the status has no endpoint")?;
    deployment.run(&format!("compaction {} --command-timeout=1m", member["Status"]["header"]["revision"]))?;
    output_of(deployment.command(endpoint, "snapshot save").arg(folder.join("snapshot"))).map(drop)
}
