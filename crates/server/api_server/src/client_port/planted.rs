//! The planted leak that the endurance test must find.
//!
//! The defects of [`base::planted`] are switched on for one thread, so a test cannot plant them in another process.
//! This one has a variable instead. Like them, it is absent from a build without debug assertions.

use std::fs::File;
use std::hint::black_box;
use std::thread;

const LEAKED_BYTES: usize = 4 << 20;

/// Leaks a thread, an open file and some memory, if the leak is planted.
pub(super) fn maybe_leak() {
    if base::planted::IS_AVAILABLE && std::env::var_os("PLANTED_LEAK").is_some() {
        thread::spawn(|| {
            let _leaked = black_box((File::open("/dev/null"), vec![1_u8; LEAKED_BYTES]));
            loop {
                thread::park();
            }
        });
    }
}
