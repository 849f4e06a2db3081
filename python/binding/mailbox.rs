//! Tells an event loop which of its calls have completed, through one descriptor.
//!
//! Invariant: the descriptor is readable, or about to be, whenever there is a number to take.

use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use pyo3::prelude::*;

use crate::lock;
use crate::runtime::generation;

#[pyclass(frozen, module = "sinew._core")]
pub(crate) struct Mailbox {
    shared: Arc<Shared>,
    next_number: AtomicU64,
    generation: u64,
}

/// A letter keeps both ends open, so that its write cannot raise SIGPIPE.
struct Shared {
    delivered: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

/// The notification for one call.
pub(crate) struct Letter {
    pub(crate) number: u64,
    shared: Arc<Shared>,
}

impl Mailbox {
    pub(crate) fn letter(&self) -> Letter {
        Letter { number: self.next_number.fetch_add(1, Ordering::Relaxed), shared: Arc::clone(&self.shared) }
    }
}

#[pymethods]
impl Mailbox {
    #[new]
    fn new() -> io::Result<Self> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        let shared = Arc::new(Shared { delivered: Mutex::default(), reader, writer });
        Ok(Self { shared, next_number: AtomicU64::new(0), generation: generation() })
    }

    fn fileno(&self) -> RawFd {
        self.shared.reader.as_raw_fd()
    }

    fn take(&self) -> io::Result<Option<Vec<u64>>> {
        // The byte is the parent's.
        if self.generation != generation() {
            return Ok(None);
        }
        match (&self.shared.reader).read(&mut [0; 16]) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            Ok(_) | Err(_) => Ok(Some(std::mem::take(&mut lock(&self.shared.delivered)))),
        }
    }
}

impl Letter {
    pub(crate) fn deliver(self) {
        let mut delivered = lock(&self.shared.delivered);
        let was_empty = delivered.is_empty();
        delivered.push(self.number);
        drop(delivered);
        if was_empty && let Err(error) = (&self.shared.writer).write_all(&[0]) {
            tracing::warn!("cannot wake an event loop: {error}");
        }
    }
}
