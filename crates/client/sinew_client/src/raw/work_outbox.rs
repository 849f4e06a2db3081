//! The messages of a worker on one stream. They are sent in batches, once the server has announced that it takes them.
//!
//! Invariant: a report waits only while other runs are about to finish, so neither a lone task nor a slow one delays it
//! by more than [`QUIET`].

use std::time::Duration;

use api::sinew::v1 as pb;
use api::sinew::v1::work_request::Is;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// How long reports wait for the next one, and how long at most.
const QUIET: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_millis(20);
/// A batch exceeds this size only with a single message, so that every limit on requests admits it.
const BATCH_BYTES_MAX: usize = 256 * 1024;

pub(super) struct Outbox {
    stream: mpsc::UnboundedSender<pb::WorkRequest>,
    pending: Vec<pb::WorkRequest>,
    /// When the first and the last of them were added.
    added: (Instant, Instant),
    has_batches: bool,
    is_draining: bool,
}

impl Outbox {
    /// Begins a stream.
    pub(super) fn open(hello: pb::Hello) -> (Self, mpsc::UnboundedReceiver<pb::WorkRequest>) {
        let (stream, requests) = mpsc::unbounded_channel();
        let now = Instant::now();
        let outbox = Self { stream, pending: Vec::new(), added: (now, now), has_batches: false, is_draining: false };
        outbox.send(Is::Hello(hello));
        (outbox, requests)
    }

    pub(super) const fn enable_batches(&mut self) {
        self.has_batches = true;
    }

    pub(super) fn push(&mut self, is: Is) {
        let now = Instant::now();
        self.added = (if self.pending.is_empty() { now } else { self.added.0 }, now);
        self.pending.push(pb::WorkRequest { is: Some(is) });
    }

    /// Says that the worker is stopping, ahead of the reports that this may have caused.
    pub(super) fn announce_draining(&mut self) {
        if self.has_batches && !std::mem::replace(&mut self.is_draining, true) {
            self.send(Is::Draining(pb::Draining {}));
        }
    }

    /// Until when the pending reports wait for those of the `busy` runs. Once half of all have finished, the server can
    /// write their results while the worker runs the others.
    pub(super) fn waits_until(&self, busy: usize) -> Option<Instant> {
        let until = (self.added.1 + QUIET).min(self.added.0 + DELAY_MAX);
        let is_worthwhile = self.has_batches && (1..busy).contains(&self.pending.len());
        (is_worthwhile && Instant::now() < until).then_some(until)
    }

    pub(super) fn flush(&mut self) {
        let mut batch = Vec::new();
        let mut bytes = 0;
        for request in std::mem::take(&mut self.pending) {
            let length = request.encoded_len();
            if !self.has_batches || bytes + length > BATCH_BYTES_MAX {
                self.send_all(std::mem::take(&mut batch));
                bytes = 0;
            }
            bytes += length;
            batch.push(request);
        }
        self.send_all(batch);
    }

    fn send_all(&self, requests: Vec<pb::WorkRequest>) {
        match <[pb::WorkRequest; 1]>::try_from(requests) {
            Ok([only]) => self.send_request(only),
            Err(requests) if requests.is_empty() => {}
            Err(requests) => self.send(Is::Batch(pb::WorkRequests { requests })),
        }
    }

    fn send(&self, is: Is) {
        self.send_request(pb::WorkRequest { is: Some(is) });
    }

    fn send_request(&self, request: pb::WorkRequest) {
        // If the stream is closed, the state is resent on the next one.
        let _ = self.stream.send(request);
    }
}
