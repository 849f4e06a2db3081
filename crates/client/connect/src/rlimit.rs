//! Raises the soft resource limits of the process, which by default are far below the hard limits.
//!
//! Not for subcommands that run user commands: those inherit the limits, and old programs fail with a high descriptor
//! limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::Failure;

/// The target is part of each log line, so it does not follow the module path.
const LOG_TARGET: &str = "sinew::allowance";
/// The size of a member's largest files: tables, and log segments from releases up to 0.3.
const FILE_BYTES_MIN: u64 = 64 << 20;

/// The current limit on open files and connections.
pub fn descriptors() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Raises the soft limits on descriptors, file size and threads to the hard limits.
pub fn raise() {
    for resource in [Resource::Nofile, Resource::Fsize, Resource::Nproc] {
        let Rlimit { current, maximum } = getrlimit(resource);
        let highest = match resource {
            Resource::Nofile => platform::system().descriptor_limit_max(maximum),
            _ => maximum,
        };
        if current.unwrap_or(u64::MAX) < highest.unwrap_or(u64::MAX)
            && let Err(error) = setrlimit(resource, Rlimit { current: highest, maximum })
        {
            tracing::warn!(target: LOG_TARGET, ?resource, ?current, ?maximum, %error, "cannot raise a resource limit");
        }
    }
}

/// Raises the limits, and checks that they are sufficient to run a member.
///
/// # Errors
/// The file size limit is too low. The kernel would later kill the process without a message.
pub fn raise_for_members() -> Result<(), Failure> {
    raise();
    match getrlimit(Resource::Fsize).current {
        Some(bytes) if bytes < FILE_BYTES_MIN => Err(Failure::Request(format!(
            "the file size limit is {bytes} bytes, but a member creates files of {FILE_BYTES_MIN} bytes: raise the \
             limit (LimitFSIZE=, ulimit -Hf)"
        ))),
        _ => Ok(()),
    }
}
