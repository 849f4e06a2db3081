//! The memory that requests and responses may take, which follows from the limit of the process: that of its cgroup,
//! or a flag.
//!
//! Invariant: without a limit, and from 1.5 GiB on, the budgets are those of `base::limits`.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use base::limits::{DELETE_BYTES_MAX, RESPONSE_BYTES_MAX, RESPONSES_BYTES_MAX};

/// What a busy member needs for everything but large responses, with the default cache.
const OTHER_BYTES: u64 = 192 << 20;
/// A response of this size is allowed under any limit. It is the largest that gRPC clients accept by default.
const RESPONSE_BYTES_MIN: usize = 4 << 20;
/// The memory for large pages without a limit.
const LARGE_PAGES_BYTES_MAX: usize = 64 << 20;

static LIMIT: OnceLock<u64> = OnceLock::new();

/// Sets the limit of this process, before it serves requests. Only the first call has an effect.
pub fn set_limit(bytes: u64) {
    LIMIT.get_or_init(|| bytes);
}

/// Bytes of pairs in one response.
pub fn response_bytes_max() -> usize {
    budgets(LIMIT.get().copied()).0
}

/// Bytes of pairs in all large responses that are not sent yet.
pub fn responses_bytes_max() -> usize {
    budgets(LIMIT.get().copied()).1
}

/// Bytes of the large pages that lists and snapshots have requested from holders, and not consumed yet.
pub(crate) fn large_pages_bytes_max() -> usize {
    LARGE_PAGES_BYTES_MAX.min(responses_bytes_max() / 4)
}

/// Bytes of history that watches may be fetching from holders. It also bounds what they keep for later pages.
pub(crate) fn read_ahead_bytes_max() -> usize {
    responses_bytes_max() / 4
}

/// Bytes of pairs that one request may delete, if that is less than the state machine allows.
pub fn delete_bytes_max() -> Option<usize> {
    Some(response_bytes_max()).filter(|bytes| *bytes < DELETE_BYTES_MAX)
}

/// Bytes of all requests in progress, if the limit bounds them.
pub fn requests_bytes_max() -> Option<usize> {
    (responses_bytes_max() < RESPONSES_BYTES_MAX).then(|| responses_bytes_max() / 8 * 5)
}

/// The lowest memory limit of this process's cgroup and its ancestors, in version 1 or 2.
pub fn cgroup_limit() -> Option<u64> {
    limit_below(Path::new("/"))
}

/// A response takes up to 2.5 times its size while it is read and encoded.
fn budgets(limit: Option<u64>) -> (usize, usize) {
    let spare = usize::try_from(limit.unwrap_or(u64::MAX).saturating_sub(OTHER_BYTES)).unwrap_or(usize::MAX);
    let one = (spare / 13 * 4).clamp(RESPONSE_BYTES_MIN, RESPONSE_BYTES_MAX);
    (one, (spare / 5 * 2).clamp(one, RESPONSES_BYTES_MAX))
}

fn limit_below(root: &Path) -> Option<u64> {
    let (groups, mount) = (fs::read_to_string(root.join("proc/self/cgroup")).ok()?, root.join("sys/fs/cgroup"));
    let lowest = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (directory, file) = match controllers {
            "" => (mount.clone(), "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => (mount.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        // In a container, the mount may show only the last of the groups in the path, as its root.
        let limit =
            |group: &Path| fs::read_to_string(directory.join(group).join(file)).ok()?.trim().parse::<u64>().ok();
        Path::new(group.trim_start_matches('/')).ancestors().filter_map(limit).min()
    };
    // Version 1 shows a number near 2^63 for no limit.
    groups.lines().filter_map(lowest).min().filter(|limit| *limit < 1 << 62)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit_with(cgroup: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let files = files.iter().map(|(name, text)| (format!("sys/fs/cgroup/{name}"), *text));
        for (name, text) in files.chain([("proc/self/cgroup".to_owned(), cgroup)]) {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        limit_below(root.path())
    }

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_counts() {
        assert_eq!(limit_with("0::/", &[("memory.max", "268435456")]), Some(256 << 20));
        assert_eq!(limit_with("0::/a/b", &[("a/b/memory.max", "max")]), None);
        assert_eq!(limit_with("0::/a/b", &[("a/b/memory.max", "9"), ("a/memory.max", "7")]), Some(7));
        let first = "5:cpu,cpuacct:/docker/x\n4:memory:/docker/x\n0::/";
        assert_eq!(limit_with(first, &[("memory/docker/x/memory.limit_in_bytes", "8")]), Some(8));
        assert_eq!(limit_with(first, &[("memory/memory.limit_in_bytes", "8")]), Some(8), "inside a container");
        assert_eq!(limit_with(first, &[("memory/memory.limit_in_bytes", "9223372036854771712")]), None);
        assert_eq!(limit_with("nonsense", &[]), None);
    }

    #[test]
    fn the_budgets_grow_with_the_limit_up_to_those_without_one() {
        let mebibytes = |limit: Option<u64>| budgets(limit.map(|limit| limit << 20));
        let shown =
            [Some(64), Some(256), Some(1024), Some(1536), None].map(mebibytes).map(|it| (it.0 >> 20, it.1 >> 20));
        assert_eq!(shown, [(4, 4), (19, 25), (256, 332), (256, 512), (256, 512)]);
    }
}
