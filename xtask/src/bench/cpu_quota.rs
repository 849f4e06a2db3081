//! Limits the CPU time of a node, so that nodes on one machine do not take it from each other.

use std::fs;
use std::path::{Path, PathBuf};

use crate::say;

/// The directory of the CPU controller in cgroup version 1.
const CPU_CGROUPS: &str = "/sys/fs/cgroup/cpu";

/// The CPU quota of one process; dropping it lifts the quota.
pub(super) struct CpuQuota {
    group: PathBuf,
    pid: u32,
}

impl CpuQuota {
    /// Allows a process this much CPU time in each period of 100 ms.
    pub(super) fn impose(pid: u32, microseconds: u32) -> Result<Self, String> {
        let group = Path::new(CPU_CGROUPS).join(format!("sinew-bench-{pid}"));
        fs::create_dir(&group).map_err(advice)?;
        let mut quota = Self { group, pid };
        fs::write(quota.group.join("cpu.cfs_quota_us"), microseconds.to_string()).map_err(advice)?;
        quota.pass_to(pid).map(|()| quota)
    }

    /// Applies the quota to the successor of a process that has ended.
    pub(super) fn pass_to(&mut self, pid: u32) -> Result<(), String> {
        self.pid = pid;
        fs::write(self.group.join("cgroup.procs"), pid.to_string()).map_err(advice)
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        let moved = fs::write(Path::new(CPU_CGROUPS).join("cgroup.procs"), self.pid.to_string());
        if let Err(cause) = fs::remove_dir(&self.group).and(moved) {
            say(&format!("removing {}: {cause}", self.group.display()));
        }
    }
}

fn advice(cause: impl std::fmt::Display) -> String {
    format!("{CPU_CGROUPS}: {cause}; this benchmark needs root and cgroup version 1")
}
