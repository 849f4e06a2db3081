//! Tests etcd's Go client under faults: it writes while followers are paused and the leader is killed, and no call may
//! be applied twice. The Go program injects the faults itself, because it can observe when each has taken effect.

use std::path::Path;

use super::{PARTITIONED, go, run_command, scratch, start_cluster, tools};
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "faults";

const PROGRAM: &str = "tests/conformance/clientv3_faults/main.go";

/// Runs the program against a cluster with one partition and against one with several.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let folder = tools::GO.install(work)?;
    let program = root.join(PROGRAM);
    for protocol in ["raft", PARTITIONED] {
        say(&format!("==> clientv3 {protocol} under faults"));
        let cluster = start_cluster(binary, &scratch(work).join("cluster"), Some(protocol), &[], None)?;
        run_command(go(&folder).arg("run").arg(&program).args([cluster.endpoints(), cluster.process_ids()]))
            .map_err(|cause| format!("clientv3 failed under faults: {cause}\n{}", cluster.logs()))?;
    }
    Ok(())
}
