//! Matches responses with the requests that wait for them.
//!
//! A mailbox belongs to one client thread. The handlers on that thread open tickets. Their requests go to the node
//! together, once every handler that was ready has run; the node and apply threads return the responses in batches. So
//! a thousand requests cost one wake-up of the node thread, and a thousand responses one of the client thread.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base::{GroupId, Revision};
use node::protocol::KnownGrants;
use node::{Event, Request, Response, Ticket};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::errors::{self, Error};

/// The response that a handler receives.
#[derive(Debug)]
pub enum Completion {
    /// From the node: routing, refusals, read points.
    Node(Response),
    /// From this node's own apply thread, with the time since the write was decided.
    Applied(mvcc::Outcome, Duration),
}

impl Completion {
    /// The error for a response other than the success that its request expects.
    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Node(response) => errors::refused(&response),
            Self::Applied(..) => errors::mismatched_response(),
        }
    }
}

/// The responses of one turn for one mailbox.
pub type CompletionBatch = Vec<(Ticket, Completion)>;

/// Bits of a ticket that number the request; the rest name the mailbox.
const SEQUENCE_BITS: u32 = 48;

/// One client thread's open requests.
#[derive(Debug)]
pub struct Mailbox {
    number: u64,
    sequence: AtomicU64,
    waiting: Mutex<HashMap<Ticket, oneshot::Sender<Completion>>>,
    /// Requests that are not yet handed to the node.
    queued: Mutex<Vec<Event>>,
    any_queued: Notify,
}

impl Mailbox {
    /// The mailbox of the client thread with this number.
    pub fn new(number: usize) -> Arc<Self> {
        Arc::new(Self {
            number: number as u64,
            sequence: AtomicU64::new(0),
            waiting: Mutex::default(),
            queued: Mutex::default(),
            any_queued: Notify::new(),
        })
    }

    /// Allocates a ticket and the channel for its response. Dropping the [`OpenTicket`] deregisters the request.
    pub fn open(self: &Arc<Self>) -> OpenTicket {
        let sequence = self.sequence.fetch_add(1, Ordering::Relaxed) & ((1 << SEQUENCE_BITS) - 1);
        let ticket = Ticket((self.number << SEQUENCE_BITS) | sequence);
        let (sender, completion) = oneshot::channel();
        self.waiting.lock().insert(ticket, sender);
        OpenTicket { mailbox: Arc::clone(self), ticket, completion }
    }

    /// Queues a request for the node; [`Self::hand_over`] sends it.
    pub(crate) fn submit(self: &Arc<Self>, request: Request) -> OpenTicket {
        let open = self.open();
        self.notify(Event::Request(open.ticket, request));
        open
    }

    /// Queues an event for the node.
    pub(crate) fn notify(&self, event: Event) {
        let mut queued = self.queued.lock();
        queued.push(event);
        if queued.len() == 1 {
            self.any_queued.notify_one();
        }
    }

    /// Sends [`Request::ReadPartitions`] for the member itself: without admission control, and on a learner too.
    pub(crate) async fn read_partitions(self: &Arc<Self>, groups: Vec<GroupId>) -> Result<Revision, Error> {
        match self.submit(Request::ReadPartitions { groups }).completion().await.ok_or_else(errors::stopped)? {
            Completion::Node(Response::ReadReadyAt(revision)) => Ok(revision),
            other => Err(other.into_error()),
        }
    }

    /// Like [`Self::read_partitions`], for [`Request::ReadGrants`].
    pub(crate) async fn read_grants(self: &Arc<Self>) -> Result<(Revision, KnownGrants), Error> {
        match self.submit(Request::ReadGrants).completion().await.ok_or_else(errors::stopped)? {
            Completion::Node(Response::Granted(revision, grants)) => Ok((revision, *grants)),
            other => Err(other.into_error()),
        }
    }

    /// Hands the queued requests to the node. Once the node is gone, all requests that wait end without a response.
    pub async fn hand_over(self: Arc<Self>, node: mpsc::UnboundedSender<Vec<Event>>) {
        let mut has_node = true;
        loop {
            tokio::select! {
                () = self.any_queued.notified() => {}
                () = node.closed(), if has_node => has_node = false,
            }
            // Let all handlers that are ready queue their requests first.
            tokio::task::yield_now().await;
            let queued = std::mem::take(&mut *self.queued.lock());
            if node.send(queued).is_err() {
                self.waiting.lock().clear();
            }
        }
    }

    /// Delivers batches until the senders are gone.
    pub async fn deliver(self: Arc<Self>, mut batches: mpsc::UnboundedReceiver<CompletionBatch>) {
        while let Some(batch) = batches.recv().await {
            let mut waiting = self.waiting.lock();
            for (ticket, completion) in batch {
                if let Some(sender) = waiting.remove(&ticket) {
                    // The handler may have gone away with its client; then the response is discarded.
                    drop(sender.send(completion));
                }
            }
        }
    }
}

/// A request that waits for its response.
#[derive(Debug)]
pub struct OpenTicket {
    mailbox: Arc<Mailbox>,
    /// Identifies the request to the node.
    pub ticket: Ticket,
    completion: oneshot::Receiver<Completion>,
}

impl OpenTicket {
    /// Waits for the response; returns `None` if the node stops first.
    pub(crate) async fn completion(mut self) -> Option<Completion> {
        (&mut self.completion).await.ok()
    }

    /// Blocks for at most `timeout`, without a runtime.
    pub fn wait(mut self, timeout: Duration) -> Option<Completion> {
        let until = Instant::now() + timeout;
        loop {
            match self.completion.try_recv() {
                Ok(completion) => return Some(completion),
                Err(oneshot::error::TryRecvError::Empty) if Instant::now() < until => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                Err(_) => return None,
            }
        }
    }
}

impl Drop for OpenTicket {
    fn drop(&mut self) {
        self.mailbox.waiting.lock().remove(&self.ticket);
    }
}

/// Sorts responses by mailbox during a turn and hands each mailbox its batch at the end.
#[derive(Debug)]
pub(crate) struct Outbox {
    mailboxes: Vec<(mpsc::UnboundedSender<CompletionBatch>, CompletionBatch)>,
}

impl Outbox {
    pub(crate) fn new(mailboxes: &[mpsc::UnboundedSender<CompletionBatch>]) -> Self {
        Self { mailboxes: mailboxes.iter().map(|mailbox| (mailbox.clone(), Vec::new())).collect() }
    }

    pub(crate) fn push(&mut self, ticket: Ticket, completion: Completion) {
        let mailbox = (ticket.0 >> SEQUENCE_BITS) as usize;
        assert!(mailbox < self.mailboxes.len(), "ticket of an unknown mailbox {mailbox}");
        self.mailboxes[mailbox].1.push((ticket, completion));
    }

    pub(crate) fn flush(&mut self) {
        for (mailbox, batch) in &mut self.mailboxes {
            if !batch.is_empty() {
                // The mailbox is gone only while the process stops.
                drop(mailbox.send(std::mem::take(batch)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test]
    async fn responses_reach_their_tickets_and_dropped_tickets_are_removed() {
        let mailbox = Mailbox::new(1);
        let (sender, batches) = mpsc::unbounded_channel();
        let mut outbox = Outbox::new(&[mpsc::unbounded_channel().0, sender]);
        let kept = mailbox.open();
        let dropped = mailbox.open();
        outbox.push(dropped.ticket, Completion::Node(Response::Done));
        outbox.push(kept.ticket, Completion::Node(Response::ReadReady));
        drop(dropped);
        assert_eq!(mailbox.waiting.lock().len(), 1);
        outbox.flush();
        drop(outbox);
        let wait = tokio::spawn(kept.completion());
        Arc::clone(&mailbox).deliver(batches).await;
        assert_matches!(wait.await.unwrap(), Some(Completion::Node(Response::ReadReady)));
        assert_eq!(mailbox.waiting.lock().len(), 0);
    }

    #[tokio::test]
    async fn concurrent_requests_are_sent_in_one_batch() {
        let mailbox = Mailbox::new(0);
        let (sender, mut node) = mpsc::unbounded_channel();
        tokio::spawn(Arc::clone(&mailbox).hand_over(sender));
        let request = || Request::Read { group: GroupId::META };
        let handlers: Vec<_> = (0..5)
            .map(|_| {
                let mailbox = Arc::clone(&mailbox);
                tokio::spawn(async move { mailbox.submit(request()).completion().await })
            })
            .collect();
        assert_eq!(node.recv().await.expect("asked").len(), 5);
        drop(node);
        // The node is gone: neither new requests nor those that waited get a response.
        assert!(mailbox.submit(request()).completion().await.is_none());
        for handler in handlers {
            assert!(handler.await.expect("no panic").is_none());
        }
    }

    #[tokio::test]
    async fn a_request_that_the_node_has_taken_ends_when_the_node_stops() {
        let (mailbox, (node, mut events)) = (Mailbox::new(0), mpsc::unbounded_channel());
        tokio::spawn(Arc::clone(&mailbox).hand_over(node));
        let open = mailbox.submit(Request::Read { group: GroupId::META });
        events.recv().await.expect("the request");
        drop(events);
        assert_matches!(tokio::time::timeout(Duration::from_secs(60), open.completion()).await, Ok(None));
    }
}
