//! What every Prometheus client library reports about its process. Values that cannot be read are left out.

use std::fs;

use rustix::process::{Resource, getrlimit};

use crate::metrics::{gauge, header, line};

/// Writes the process metrics.
pub(crate) fn write(out: &mut String) {
    let limit = getrlimit(Resource::Nofile).current;
    if let Some(limit) = limit {
        gauge(out, "process_max_fds", "Maximum number of open file descriptors.", limit);
        gauge(out, "os_fd_limit", "The file descriptor limit.", limit);
    }
    if let Ok(files) = fs::read_dir("/proc/self/fd") {
        let open = files.count();
        gauge(out, "process_open_fds", "Open file descriptors.", open);
        gauge(out, "os_fd_used", "The number of used file descriptors.", open);
    }
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    if let Some(bytes) = memory_bytes(&status, "VmRSS:") {
        gauge(out, "process_resident_memory_bytes", "Resident memory.", bytes);
    }
    if let Some(bytes) = memory_bytes(&status, "VmSize:") {
        gauge(out, "process_virtual_memory_bytes", "Virtual memory.", bytes);
    }
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    header(out, "process_cpu_seconds_total", "counter", "Processor time used.");
    line(out, format_args!("process_cpu_seconds_total {}.{:02}", time.tv_sec, time.tv_nsec / 10_000_000));
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let machine = fs::read_to_string("/proc/stat").unwrap_or_default();
    if let Some(seconds) = started_at(&stat, &machine, rustix::param::clock_ticks_per_second()) {
        gauge(out, "process_start_time_seconds", "Start of the process, in seconds since 1970.", seconds);
    }
}

/// One of the sizes in the text of `/proc/self/status`.
fn memory_bytes(status: &str, name: &str) -> Option<u64> {
    let kibibytes = status.lines().find_map(|line| line.strip_prefix(name))?.trim().strip_suffix(" kB")?;
    Some(kibibytes.parse::<u64>().ok()? * 1024)
}

/// When the process of `/proc/PID/stat` started on the machine of `/proc/stat`, in seconds since 1970.
fn started_at(stat: &str, machine: &str, ticks_per_second: u64) -> Option<f64> {
    let booted: u64 = machine.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    // The name of the program, in parentheses, may hold anything. The 22nd field is the start, in ticks since boot.
    let ticks: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    Some(booted as f64 + ticks as f64 / ticks_per_second as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_read_in_bytes() {
        let status = "Name:\tsinew\nVmSize:\t    9999 kB\nVmRSS:\t    1234 kB\nThreads:\t4\n";
        assert_eq!(memory_bytes(status, "VmRSS:"), Some(1_263_616));
        assert_eq!(memory_bytes("Name:\tsinew\n", "VmRSS:"), None);
    }

    #[test]
    fn the_start_is_found_whatever_the_program_is_called() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194560 1 0 0 0 4 5 6 7 20 0 9 0 250 1000 200 18446744073709551615";
        assert_eq!(started_at(stat, "cpu 1 2\nbtime 1700000000\nprocesses 9\n", 100), Some(1_700_000_002.5));
        assert_eq!(started_at("", "btime 1\n", 100), None);
    }

    #[test]
    fn this_process_has_started_in_the_last_days() {
        let mut out = String::new();
        write(&mut out);
        let value = out.lines().find_map(|line| line.strip_prefix("process_start_time_seconds ")).expect("it is told");
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_secs_f64();
        let age = now - value.parse::<f64>().expect("a number");
        assert!((-2.0..1e6).contains(&age), "{age} s ago\n{out}");
    }
}
