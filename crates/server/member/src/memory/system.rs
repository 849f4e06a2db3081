//! Reads the memory limits that the operating system sets for this process.
//!
//! Invariant: a failed read never raises the limit. A file that is absent or forbidden sets none.

use std::path::Path;
use std::{fs, io};

use procfs_core::{FromBufRead as _, ProcessCGroup, ProcessCGroups};

/// One reading of the limits.
pub(super) struct Limits {
    /// `u64::MAX` if there is none.
    lowest: u64,
    /// Why a limit may be missing.
    pub(super) failure: Option<String>,
}

impl Limits {
    /// Reads the files below `root`, if the system has them. The value of `--memory-limit` is one more limit, but 0
    /// excludes the cgroup's.
    pub(super) fn read(root: Option<&Path>, flag: Option<u64>) -> Self {
        let mut limits = Self { lowest: u64::MAX, failure: None };
        limits.add(flag.filter(|bytes| *bytes > 0));
        let Some(root) = root else { return limits };
        // The parser of `procfs` requires fields that gVisor omits, so this limit would be lost there.
        let machine = limits.text(&root.join("proc/meminfo")).and_then(|text| field(&text, "MemTotal:"));
        limits.add(machine.map(|kibibytes| kibibytes.saturating_mul(1024)));
        if flag != Some(0) {
            limits.add_cgroups(root);
        }
        limits
    }

    /// The limit that replaces `current`.
    pub(super) fn replacing(&self, current: u64) -> u64 {
        if self.failure.is_some() { self.lowest.min(current) } else { self.lowest }
    }

    fn add_cgroups(&mut self, root: &Path) {
        let mount = root.join("sys/fs/cgroup");
        for ProcessCGroup { controllers, pathname, .. } in self.cgroups(&root.join("proc/self/cgroup")) {
            // In a container, the mount may show only the last of the groups in the path, as its root.
            let group = Path::new(pathname.trim_start_matches('/'));
            if controllers.is_empty() {
                self.add_of_ancestors(&mount, group, "memory.max");
                self.add_of_ancestors(&mount, group, "memory.high");
            } else if controllers.iter().any(|name| name == "memory") {
                let mount = mount.join("memory");
                self.add_of_ancestors(&mount, group, "memory.limit_in_bytes");
                // Version 1 also reports the limit of the ancestors that the mount hides.
                let nearest = group.ancestors().find_map(|group| self.text(&mount.join(group).join("memory.stat")));
                self.add(nearest.and_then(|text| field(&text, "hierarchical_memory_limit ")));
            }
        }
    }

    fn cgroups(&mut self, path: &Path) -> Vec<ProcessCGroup> {
        let text = self.text(path).unwrap_or_default();
        match ProcessCGroups::from_buf_read(text.as_bytes()) {
            Ok(groups) => groups.0,
            Err(error) => {
                self.failure = Some(format!("{}: {error}", path.display()));
                Vec::new()
            }
        }
    }

    fn add_of_ancestors(&mut self, mount: &Path, group: &Path, file: &str) {
        for group in group.ancestors() {
            let text = self.text(&mount.join(group).join(file));
            // No limit is `max` in version 2, and a number near 2^63 in version 1.
            self.add(text.and_then(|text| text.trim().parse().ok()));
        }
    }

    fn add(&mut self, bytes: Option<u64>) {
        self.lowest = self.lowest.min(bytes.unwrap_or(u64::MAX));
    }

    fn text(&mut self, path: &Path) -> Option<String> {
        let text = fs::read_to_string(path);
        if let Err(error) = &text
            && !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied)
        {
            self.failure = Some(format!("{}: {error}", path.display()));
        }
        text.ok()
    }
}

/// The number in the line that starts with `name`.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MACHINE: u64 = 4096;
    const CURRENT: u64 = 100;
    const VERSION_1: &str = "5:cpu,cpuacct:/docker/x\n4:memory:/docker/x\n0::/";

    fn check(flag: Option<u64>, cgroup: &str, files: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().unwrap();
        let files = files.iter().map(|(name, text)| (format!("sys/fs/cgroup/{name}"), *text));
        let process = [("proc/self/cgroup", cgroup), ("proc/meminfo", "MemTotal:    4 kB\nMemFree:    1 kB")];
        for (name, text) in files.chain(process.map(|(name, text)| (name.to_owned(), text))) {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        Limits::read(Some(root.path()), flag).replacing(CURRENT)
    }

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_counts() {
        assert_eq!(check(None, "0::/", &[("memory.max", "256")]), 256);
        assert_eq!(check(None, "0::/a/b", &[("a/b/memory.max", "9"), ("a/memory.max", "7")]), 7);
        assert_eq!(check(None, "0::/a/b:c", &[("a/b:c/memory.high", "6"), ("a/memory.max", "7")]), 6);
        assert_eq!(check(None, VERSION_1, &[("memory/docker/x/memory.limit_in_bytes", "8")]), 8);
        assert_eq!(check(None, VERSION_1, &[("memory/memory.limit_in_bytes", "8")]), 8, "inside a container");
        assert_eq!(check(None, VERSION_1, &[("memory/memory.stat", "rss 1\nhierarchical_memory_limit 5")]), 5);
    }

    #[test]
    fn the_memory_of_the_machine_is_a_limit() {
        assert_eq!(check(None, "0::/a/b", &[("a/b/memory.max", "max")]), MACHINE);
        assert_eq!(check(None, VERSION_1, &[("memory/memory.limit_in_bytes", "9223372036854771712")]), MACHINE);
    }

    #[test]
    fn the_flag_lowers_the_limit_or_excludes_the_cgroup() {
        assert_eq!([5, 9, 0].map(|flag| check(Some(flag), "0::/", &[("memory.max", "7")])), [5, 7, MACHINE]);
    }

    #[test]
    fn an_unreadable_file_does_not_raise_the_limit() {
        assert_eq!(check(None, "nonsense", &[]), CURRENT);
        let directory = ("memory.max/file", "");
        assert_eq!(check(None, "0::/", &[directory]), CURRENT);
        assert_eq!(check(None, "0::/", &[directory, ("memory.high", "7")]), 7);
    }
}
