//! Tests etcd's Go client under rate limits and quotas. The Go program sets the limits itself, with the binary under
//! test.

use std::path::Path;

use super::{go, run_command, scratch, start_cluster, tools};
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "limits";

const PROGRAM: &str = "tests/conformance/clientv3_limits/main.go";

pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let folder = tools::GO.install(work)?;
    say("==> clientv3 under limits");
    let cluster = start_cluster(binary, &scratch(work).join("cluster"), Some("raft"), &[], None)?;
    let mut command = go(&folder);
    run_command(command.arg("run").arg(root.join(PROGRAM)).arg(cluster.endpoints()).env("SINEW", binary))
        .map_err(|cause| format!("clientv3 failed under limits: {cause}\n{}", cluster.logs()))
}
