//! The messages to one peer, and the connection that sends them.
//!
//! Invariant: one connection at a time sends from the queue. That is the connection that this node made, if there is
//! one. If the peer cannot be reached at its known address, because it has moved, its messages go back on the
//! connection that the peer made.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use base::{NodeId, limits};
use node::{Event, PeerMessage};
use tokio::io::AsyncWrite;
use tokio::sync::Notify;

use crate::metrics::Counter;
use crate::peer::frame;
use crate::peer::inbox::Inbox;
use crate::peer::socket;

/// A buffer larger than this is freed once it is empty.
const KEEP_BUFFER_BYTES: usize = 1024 * 1024;

/// The messages to one peer.
pub(crate) struct Outgoing {
    peer: NodeId,
    /// Receives an event when the peer is connected, and when the connection is lost.
    inbox: Rc<Inbox>,
    /// The member was removed: nothing more is sent to it.
    gone: Cell<bool>,
    /// Frames not yet taken by the connection.
    queue: RefCell<Vec<u8>>,
    /// The number of the connection that sends from the queue; 0 if there is none.
    taker: Cell<u64>,
    takers: Cell<u64>,
    /// The last attempt to connect failed.
    is_out_of_reach: Cell<bool>,
    /// The sending connection has something to send, or another one has taken over.
    ready: Notify,
    /// A connection that the peer made may be needed now.
    needed: Notify,
}

/// The right to send from the queue, until this is dropped or another connection takes over.
pub(crate) struct Turn<'a> {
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
            taker: Cell::default(),
            takers: Cell::default(),
            is_out_of_reach: Cell::default(),
            ready: Notify::new(),
            needed: Notify::new(),
        }
    }

    /// Queues a message; false if the queue is full. Without a connection it is dropped.
    pub(crate) fn put(&self, message: &PeerMessage) -> bool {
        if self.taker.get() == 0 {
            return true;
        }
        let mut queue = self.queue.borrow_mut();
        let has_room = queue.len() <= limits::PEER_QUEUE_BYTES_MAX;
        if has_room {
            frame::put(&mut queue, |out| message.encode(out));
        }
        has_room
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

    /// The peer cannot be reached at its known address.
    pub(crate) fn out_of_reach(&self) {
        self.is_out_of_reach.set(true);
        self.needed.notify_waiters();
    }

    /// This node has connected to the peer. The new connection takes over, also from one that the peer made.
    pub(crate) fn reached(&self) -> Turn<'_> {
        self.is_out_of_reach.set(false);
        self.take()
    }

    /// Waits until a connection that the peer made is the only one that can send.
    pub(crate) async fn needed(&self) -> Turn<'_> {
        loop {
            let woken = self.needed.notified();
            if self.is_out_of_reach.get() && self.taker.get() == 0 && !self.gone.get() {
                return self.take();
            }
            woken.await;
        }
    }

    fn take(&self) -> Turn<'_> {
        let number = self.takers.get() + 1;
        self.takers.set(number);
        if self.taker.replace(number) != 0 {
            // The connection before stops when it has sent what it took.
            self.ready.notify_one();
        }
        // Every connection needs this event: on each, the node first announces its level.
        self.inbox.push(Event::PeerConnected(self.peer));
        Turn { outgoing: self, number }
    }
}

impl Turn<'_> {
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
        let mut buffer = Vec::new();
        loop {
            if outgoing.gone.get() {
                return Err(String::from("it is no member any more"));
            }
            if outgoing.taker.get() != number {
                return Ok(());
            }
            std::mem::swap(&mut *outgoing.queue.borrow_mut(), &mut buffer);
            if buffer.is_empty() {
                outgoing.ready.notified().await;
                continue;
            }
            socket::send(writer, &buffer).await?;
            sent.add(buffer.len() as u64);
            buffer.clear();
            if buffer.capacity() > KEEP_BUFFER_BYTES {
                buffer = Vec::new();
            }
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if self.outgoing.taker.get() == self.number {
            self.outgoing.taker.set(0);
            self.outgoing.queue.borrow_mut().clear();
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
        let told = || {
            let mut events = Vec::new();
            inbox.drain(&mut events);
            events.iter().map(|event| matches!(event, Event::PeerConnected(NodeId(2)))).collect::<Vec<_>>()
        };
        let mut context = Context::from_waker(Waker::noop());
        let mut needed = pin!(outgoing.needed());
        assert!(needed.as_mut().poll(&mut context).is_pending(), "nobody has tried to connect yet");
        let own = outgoing.reached();
        outgoing.out_of_reach();
        assert!(needed.as_mut().poll(&mut context).is_pending(), "our own connection stands");
        drop(own);
        assert_eq!(told(), [true, false], "connected, and lost");
        let Poll::Ready(theirs) = needed.as_mut().poll(&mut context) else { panic!("there is no other way") };
        let own = outgoing.reached();
        drop(theirs);
        assert_eq!(told(), [true, true], "a connection that was replaced is not lost");
        drop(own);
        assert_eq!(told(), [false]);
    }
}
