//! The memory allocator, and the return of freed memory to the system.
//!
//! With its feature `no_thp`, the allocator disables transparent huge pages for the process before `main` starts. A
//! 2 MiB page is resident as soon as one byte of it is used, and the allocator uses separate pages for each thread and
//! size class, so a member under load would need 50% more memory.

use std::time::Duration;
use std::{io, thread};

/// With a second, a member that serves many large reads concurrently is resident with two or three times the memory
/// that it uses. With no delay, puts would pay for repeatedly releasing and faulting in pages.
const PURGE_INTERVAL: Duration = Duration::from_millis(100);
/// An idle process frees nothing, so each purge also waits for this much of its CPU time.
const PURGE_CPU_TIME: Duration = Duration::from_millis(5);

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The allocations of this process so far. Each thread reports its own with a delay.
pub(crate) fn allocations() -> Option<u64> {
    let statistics: serde_json::Value = serde_json::from_str(mimalloc::stats_json()?.as_str()).ok()?;
    statistics["malloc_count"].as_u64()
}

/// Starts a thread that returns freed memory to the system.
///
/// The allocator itself does that only after thousands of allocations, which under a light load takes many seconds.
/// Meanwhile it puts small and long-lived values into the freed pages, which then stay resident.
///
/// # Errors
/// The thread cannot be started.
pub(crate) fn start_purging() -> io::Result<()> {
    let purge = || {
        loop {
            platform::system().sleep_for_cpu_time(PURGE_CPU_TIME);
            thread::sleep(PURGE_INTERVAL);
            mimalloc::collect(true);
        }
    };
    thread::Builder::new().name("sinew-purge".to_owned()).spawn::<_, ()>(purge).map(drop)
}
