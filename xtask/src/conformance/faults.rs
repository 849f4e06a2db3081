//! Tests etcd's Go client under faults: it writes while followers are paused and the leader is killed, and no call may
//! be applied twice. The Go program injects the faults itself, because it can observe when each has taken effect.

use std::path::Path;
use std::process::Command;

use super::{GO_ROOT, PARTITIONED, go, install, install_clientv3, run_command, start_cluster};
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "faults";

/// Lints the program, then runs it against a cluster with one partition and against one with several.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    install("clientv3", work, install_clientv3)?;
    let folder = work.join("clientv3");
    let program = root.join("tests/conformance/clientv3_faults/main.go");
    let formatted = Command::new(folder.join(GO_ROOT).join("bin/gofmt")).arg("-d").arg(&program).output();
    let formatted = formatted.map_err(|cause| format!("gofmt could not be started: {cause}"))?;
    if !formatted.stdout.is_empty() {
        return Err(format!("run gofmt:\n{}", String::from_utf8_lossy(&formatted.stdout)));
    }
    run_command(go(&folder).arg("vet").arg(&program))?;
    for protocol in ["raft", PARTITIONED] {
        say(&format!("==> clientv3 {protocol} under faults"));
        let cluster = start_cluster(binary, &work.join("cluster"), Some(protocol), &[], None)?;
        run_command(go(&folder).arg("run").arg(&program).args([cluster.endpoints(), cluster.process_ids()]))
            .map_err(|cause| format!("clientv3 failed under faults: {cause}\n{}", cluster.logs()))?;
    }
    Ok(())
}
