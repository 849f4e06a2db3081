//! Records operations to the history file as they complete, and counts them.
//!
//! Invariant: an operation is written as soon as its client's view of it is final, so memory does not grow with the
//! run. All times come from one monotonic clock.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io::{self, BufWriter};
use std::time::{Duration, Instant};

use check::history::{Header, Lease, Lock, Operation, Outcome, Request, Response, Writer};
use connect::server_error::ServerError;

/// The file and the counters.
pub(crate) struct Recorder {
    writer: RefCell<Writer<BufWriter<File>>>,
    start: Instant,
    next_id: Cell<u64>,
    failure: RefCell<Option<io::Error>>,
    pub(crate) counts: RefCell<Counts>,
}

/// Statistics of a run.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(crate) done: u64,
    pub(crate) failed: u64,
    pub(crate) unknown: u64,
    /// Acknowledged requests that may write.
    pub(crate) writes: u64,
    /// Watches that were established.
    pub(crate) watches: u64,
    /// Events that they delivered.
    pub(crate) events: u64,
    /// Leases granted.
    pub(crate) leases: u64,
    /// Locks granted.
    pub(crate) locks: u64,
    last_write: Duration,
    /// Longest time without an acknowledged write.
    pub(crate) longest_gap: Duration,
}

/// Whether this is the correct response to a request that the workload sends on purpose, such as a write with a lost
/// lock. It is counted as done, so that only a problem of the cluster shows as a failure.
pub(crate) fn is_provoked(reason: &str) -> bool {
    use ServerError::{Compacted, FutureRevision, LeaseNotFound};
    // A history file stores the text of an error, and not its code.
    reason.starts_with("sinew: fence does not hold")
        || matches!(ServerError::parse(reason), Some(Compacted | FutureRevision | LeaseNotFound))
}

/// The client, node and connection of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller {
    pub(crate) client: u64,
    pub(crate) node: u64,
    pub(crate) connection: u64,
}

impl Recorder {
    pub(crate) fn new(file: File, header: &Header) -> io::Result<Self> {
        Ok(Self {
            writer: RefCell::new(Writer::new(BufWriter::new(file), header)?),
            start: Instant::now(),
            next_id: Cell::new(0),
            failure: RefCell::new(None),
            counts: RefCell::new(Counts::default()),
        })
    }

    /// Nanoseconds since the start.
    pub(crate) fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records an operation that has just ended. The first write error is kept for [`Recorder::finish`].
    pub(crate) fn add(&self, caller: Caller, invoked: u64, request: Request, outcome: Outcome) {
        let returned = self.now();
        self.count(&request, &outcome, Duration::from_nanos(returned));
        let Caller { client, node, connection } = caller;
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let operation = Operation { id, client, node, connection, invoked, returned: Some(returned), request, outcome };
        if let Err(error) = self.writer.borrow_mut().write(&operation) {
            self.failure.borrow_mut().get_or_insert(error);
        }
    }

    fn count(&self, request: &Request, outcome: &Outcome, now: Duration) {
        let mut counts = self.counts.borrow_mut();
        match outcome {
            Outcome::Done { .. } => counts.done += 1,
            Outcome::Failed { reason } if is_provoked(reason) => counts.done += 1,
            Outcome::Failed { .. } => counts.failed += 1,
            Outcome::Unknown => counts.unknown += 1,
        }
        match (request, outcome) {
            (Request::Watch(_), Outcome::Done { response: Response::Watch { batches }, .. }) => {
                counts.watches += 1;
                counts.events += batches.iter().map(|batch| batch.events.len() as u64).sum::<u64>();
            }
            (Request::Lease(Lease::Grant { .. }), Outcome::Done { .. }) => counts.leases += 1,
            (Request::Lock(Lock::Acquire { .. }), Outcome::Done { .. }) => counts.locks += 1,
            _ => {}
        }
        if request.may_write() && matches!(outcome, Outcome::Done { .. }) {
            counts.writes += 1;
            counts.longest_gap = counts.longest_gap.max(now.saturating_sub(counts.last_write));
            counts.last_write = now;
        }
    }

    /// Counts the time since the last write as a gap too: the load is over.
    pub(crate) fn close_gap(&self) {
        let mut counts = self.counts.borrow_mut();
        counts.longest_gap = counts.longest_gap.max(self.start.elapsed().saturating_sub(counts.last_write));
    }

    /// Whether the file cannot be written.
    pub(crate) fn has_failed(&self) -> bool {
        self.failure.borrow().is_some()
    }

    /// Closes the file.
    pub(crate) fn finish(self) -> io::Result<Counts> {
        if let Some(error) = self.failure.into_inner() {
            return Err(error);
        }
        self.writer.into_inner().finish()?;
        Ok(self.counts.into_inner())
    }
}
