//! The standard Prometheus process metrics. Values that cannot be read are omitted.

use std::sync::OnceLock;
use std::time::Duration;

use platform::system;
use rustix::process::{Resource, getrlimit};

use crate::metrics::{gauge, header, line};

static ALLOCATIONS: OnceLock<fn() -> Option<u64>> = OnceLock::new();

/// The user and system CPU time of this process.
pub fn cpu_time() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// The resident memory of this process.
pub fn resident_bytes() -> Option<u64> {
    system().own_memory().ok()?.resident_bytes
}

/// Adds the number of allocations to the metrics. Only the program that has chosen the allocator can count them.
pub fn report_allocations(count: fn() -> Option<u64>) {
    ALLOCATIONS.get_or_init(|| count);
}

/// Writes the process metrics.
pub(crate) fn write(out: &mut String) {
    let limit = getrlimit(Resource::Nofile).current;
    if let Some(limit) = limit {
        gauge(out, "process_max_fds", "Maximum number of open file descriptors.", limit);
        gauge(out, "os_fd_limit", "The file descriptor limit.", limit);
    }
    if let Ok(open) = system().open_descriptors() {
        gauge(out, "process_open_fds", "Number of open file descriptors.", open);
        gauge(out, "os_fd_used", "The number of used file descriptors.", open);
    }
    if let Ok(memory) = system().own_memory() {
        if let Some(bytes) = memory.resident_bytes {
            gauge(out, "process_resident_memory_bytes", "Resident memory size in bytes.", bytes);
        }
        if let Some(bytes) = memory.virtual_bytes {
            gauge(out, "process_virtual_memory_bytes", "Virtual memory size in bytes.", bytes);
        }
    }
    let time = cpu_time();
    header(out, "process_cpu_seconds_total", "counter", "Total user and system CPU time in seconds.");
    line(out, format_args!("process_cpu_seconds_total {}.{:02}", time.as_secs(), time.subsec_millis() / 10));
    if let Some(count) = ALLOCATIONS.get().and_then(|count| count()) {
        header(out, "sinew_allocations_total", "counter", "Allocations of memory.");
        line(out, format_args!("sinew_allocations_total {count}"));
    }
    if let Ok(seconds) = system().start_unix_seconds() {
        gauge(out, "process_start_time_seconds", "Start time of the process, as Unix time.", seconds);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value_of(name: &str) -> f64 {
        let mut out = String::new();
        write(&mut out);
        let value = out.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("{name} is missing:\n{out}")).parse().expect("a number")
    }

    #[test]
    fn memory_is_reported_in_bytes() {
        let (resident, all) = (value_of("process_resident_memory_bytes"), value_of("process_virtual_memory_bytes"));
        assert!((1e6..=all).contains(&resident), "{resident} of {all} bytes are resident");
    }

    #[test]
    fn the_process_start_time_is_recent() {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_secs_f64();
        let age = now - value_of("process_start_time_seconds");
        assert!((-2.0..1e6).contains(&age), "{age} s ago");
    }
}
