//! The choice of the connection that drains the send queue for one peer.
//!
//! Invariant: only one connection at a time drains the queue. The outbound connection is preferred. If the peer has
//! moved and is unreachable at its known address, messages are sent on the inbound connection that the peer opened.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::NodeId;
use node::{Event, PeerMessage};
use tokio::io::AsyncWrite;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::metrics::Counter;
use crate::peer::inbox::Inbox;
use crate::peer::send_queue::SendQueue;
use crate::peer::socket;

/// The buffers are freed when no write of this size has needed them for [`LARGE_BUFFER_TIMEOUT`]. Freeing them at once
/// would make a stream of large entries grow them and fault in their pages for every write.
const LARGE_WRITE_BYTES: usize = 512 * 1024;
const LARGE_BUFFER_TIMEOUT: Duration = Duration::from_millis(500);

/// The messages to one peer.
pub(crate) struct Outgoing {
    peer: NodeId,
    /// Receives an event when the peer is connected, and when the connection is lost.
    inbox: Rc<Inbox>,
    /// The member was removed: nothing more is sent to it.
    gone: Cell<bool>,
    queue: RefCell<SendQueue>,
    /// The number of the connection that sends from the queue; 0 if there is none.
    sender: Cell<u64>,
    senders: Cell<u64>,
    /// When the last attempt to connect ended, if it failed.
    failed_at: Cell<Option<Instant>>,
    /// The peer has accepted a connection from this process.
    was_reached: Cell<bool>,
    /// Why the last attempt to open a connection for remote calls failed.
    call_error: RefCell<Option<String>>,
    /// The sending connection has something to send, or another one has taken over.
    ready: Notify,
    /// A connection that the peer made may be needed now.
    needed: Notify,
}

/// The exclusive right to drain the queue, until this is dropped or another connection takes over.
pub(crate) struct SendPermit<'a> {
    outgoing: &'a Outgoing,
    number: u64,
}

impl Outgoing {
    pub(crate) fn new(peer: NodeId, inbox: Rc<Inbox>) -> Self {
        Self {
            peer,
            inbox,
            gone: Cell::default(),
            queue: RefCell::default(),
            sender: Cell::default(),
            senders: Cell::default(),
            failed_at: Cell::default(),
            was_reached: Cell::default(),
            call_error: RefCell::default(),
            ready: Notify::new(),
            needed: Notify::new(),
        }
    }

    /// Queues a message; false if the queue is full. Without a connection it is dropped.
    pub(crate) fn put(&self, message: &PeerMessage) -> bool {
        if self.sender.get() == 0 {
            return true;
        }
        self.queue.borrow_mut().push(message)
    }

    /// Wakes the connection to send the queued messages.
    pub(crate) fn flush(&self) {
        self.ready.notify_one();
    }

    /// The member was removed.
    pub(crate) fn end(&self) {
        self.gone.set(true);
        self.ready.notify_one();
        self.needed.notify_waiters();
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.gone.get()
    }

    /// Nothing listens at the address at which the peer was last reached.
    pub(crate) fn mark_refused(&self) {
        self.inbox.push(Event::PeerStopped(self.peer));
    }

    /// The peer cannot be reached at its known address.
    pub(crate) fn mark_unreachable(&self) {
        self.failed_at.set(Some(Instant::now()));
        self.needed.notify_waiters();
    }

    /// Records the result of opening a connection for remote calls. Returns whether it is a new failure that the
    /// connection for messages does not show.
    pub(crate) fn is_new_call_error(&self, error: Option<&String>) -> bool {
        let error = error.filter(|_| self.sender.get() != 0 && self.failed_at.get().is_none());
        self.call_error.replace(error.cloned()).as_ref() != error && error.is_some()
    }

    /// Whether the known address leads to the peer, which has been running since `since`. An earlier failure may only
    /// show that it was restarting.
    pub(crate) fn is_at_its_address(&self, since: Instant) -> bool {
        self.was_reached.get() && self.failed_at.get().is_none_or(|failed_at| failed_at < since)
    }

    /// This node has connected to the peer. The new connection takes over, also from one that the peer made.
    pub(crate) fn reached(&self) -> SendPermit<'_> {
        self.failed_at.set(None);
        self.was_reached.set(true);
        self.take()
    }

    /// Waits until a connection that the peer made is the only one that can send.
    pub(crate) async fn needed(&self) -> SendPermit<'_> {
        loop {
            let woken = self.needed.notified();
            if self.failed_at.get().is_some() && self.sender.get() == 0 && !self.gone.get() {
                return self.take();
            }
            woken.await;
        }
    }

    fn take(&self) -> SendPermit<'_> {
        let number = self.senders.get() + 1;
        self.senders.set(number);
        if self.sender.replace(number) != 0 {
            // The connection before stops when it has sent what it took.
            self.ready.notify_one();
        }
        // Every connection needs this event, because the node first announces its supported cluster version on each.
        self.inbox.push(Event::PeerConnected(self.peer));
        SendPermit { outgoing: self, number }
    }
}

impl SendPermit<'_> {
    /// Sends the introduction, and then the queue until the connection breaks, and returns why; or until another
    /// connection takes over.
    pub(crate) async fn send(
        &self,
        introduction: &[u8],
        writer: &mut (impl AsyncWrite + Unpin),
        sent: &Counter,
    ) -> Result<(), String> {
        let Self { outgoing, number } = *self;
        socket::send(writer, introduction).await?;
        let (mut buffer, mut free_at) = (Vec::new(), None);
        loop {
            if outgoing.gone.get() {
                return Err(String::from("the peer was removed from the cluster"));
            }
            if outgoing.sender.get() != number {
                return Ok(());
            }
            outgoing.queue.borrow_mut().take_frames(&mut buffer);
            if buffer.is_empty() {
                let ready = outgoing.ready.notified();
                if let Some(deadline) = free_at {
                    if timeout_at(deadline, ready).await.is_err() {
                        (buffer, free_at) = (Vec::new(), None);
                        outgoing.queue.borrow_mut().shrink();
                    }
                } else {
                    ready.await;
                }
                continue;
            }
            socket::send(writer, &buffer).await?;
            sent.add(buffer.len() as u64);
            if buffer.len() >= LARGE_WRITE_BYTES {
                free_at = Some(Instant::now() + LARGE_BUFFER_TIMEOUT);
            }
        }
    }
}

impl Drop for SendPermit<'_> {
    fn drop(&mut self) {
        if self.outgoing.sender.get() == self.number {
            self.outgoing.sender.set(0);
            self.outgoing.queue.take();
            self.outgoing.inbox.push(Event::PeerLost(self.outgoing.peer));
            self.outgoing.needed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::Future as _;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn the_connection_of_the_peer_is_used_only_while_there_is_no_other() {
        let inbox = Rc::<Inbox>::default();
        let outgoing = Outgoing::new(NodeId(2), Rc::clone(&inbox));
        let drain_events = || {
            let mut events = Vec::new();
            inbox.drain(&mut events);
            events.iter().map(|event| matches!(event, Event::PeerConnected(NodeId(2)))).collect::<Vec<_>>()
        };
        let mut context = Context::from_waker(Waker::noop());
        let mut needed = pin!(outgoing.needed());
        assert!(needed.as_mut().poll(&mut context).is_pending(), "no connection was attempted yet");
        let own = outgoing.reached();
        outgoing.mark_unreachable();
        assert!(needed.as_mut().poll(&mut context).is_pending(), "the outbound connection is open");
        drop(own);
        assert_eq!(drain_events(), [true, false], "connected, and lost");
        let Poll::Ready(theirs) = needed.as_mut().poll(&mut context) else { panic!("there is no other way") };
        let own = outgoing.reached();
        drop(theirs);
        assert_eq!(drain_events(), [true, true], "a connection that was replaced is not lost");
        drop(own);
        assert_eq!(drain_events(), [false]);
    }

    #[test]
    fn an_address_counts_from_its_first_use_until_it_fails_while_the_peer_runs() {
        let (outgoing, started) = (Outgoing::new(NodeId(2), Rc::default()), Instant::now());
        assert!(!outgoing.is_at_its_address(started));
        drop(outgoing.reached());
        assert!(outgoing.is_at_its_address(started));
        outgoing.mark_unreachable();
        assert!(!outgoing.is_at_its_address(started));
        assert!(outgoing.is_at_its_address(Instant::now() + Duration::from_secs(1)), "it has restarted");
    }

    #[test]
    fn a_call_connection_reports_each_error_once_while_messages_flow() {
        let (outgoing, error) = (Outgoing::new(NodeId(2), Rc::default()), String::from("expired"));
        assert!(!outgoing.is_new_call_error(Some(&error)), "the connection for messages reports this");
        let _permit = outgoing.reached();
        let results = [Some(&error), Some(&error), None, Some(&error)];
        assert_eq!(results.map(|error| outgoing.is_new_call_error(error)), [true, false, false, true]);
    }
}
