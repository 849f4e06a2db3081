//! What the system allows the process: by default far less than it gives to whoever asks.
//!
//! Not for verbs that run commands of the user: those inherit the limits, and old programs fail with many descriptors.

use base::limits;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::Failure;

/// The target is part of each log line, so it does not follow the module path.
const LOG_TARGET: &str = "sinew::allowance";
/// The largest files of a member: segments of the log.
const FILE_BYTES_MIN: u64 = limits::WAL_SEGMENT_BYTES;

/// How many files and connections may be open.
pub fn descriptors() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Asks for all that there is of descriptors, size of files, and threads.
pub fn raise() {
    for resource in [Resource::Nofile, Resource::Fsize, Resource::Nproc] {
        let Rlimit { current, maximum } = getrlimit(resource);
        if current != maximum
            && let Err(error) = setrlimit(resource, Rlimit { current: maximum, maximum })
        {
            tracing::warn!(target: LOG_TARGET, ?resource, ?current, ?maximum, %error, "this limit of the system cannot be raised");
        }
    }
}

/// The same for a process that runs members.
///
/// # Errors
/// Files may not be as large as a member needs them: the system would end the process without a word.
pub fn raise_for_members() -> Result<(), Failure> {
    raise();
    match getrlimit(Resource::Fsize).current {
        Some(bytes) if bytes < FILE_BYTES_MIN => Err(Failure::Request(format!(
            "the system limits files to {bytes} bytes, and a member makes some of {FILE_BYTES_MIN}: raise the limit \
             (LimitFSIZE=, ulimit -Hf)"
        ))),
        _ => Ok(()),
    }
}
