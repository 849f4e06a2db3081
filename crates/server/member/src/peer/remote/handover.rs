//! Passes the sockets of call connections from the node thread, which performs their handshake, to client threads.
//!
//! Invariant: a client thread uses a socket only after it has registered it with its own runtime. Otherwise the node
//! thread would have to wake it for every read and write.

use std::cell::Cell;
use std::io;
use std::sync::Arc;

use base::NodeId;
use tls::{Coalesced, Socket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

/// The maximum number of inbound call connections, and of outbound ones that wait to be opened. Each member
/// opens one, and may replace it before the old one is closed here.
const CONNECTIONS_MAX: usize = 2 * placement::admin::NODES_MAX;

/// A socket that has passed the handshake, on its way to another thread.
pub(crate) struct Detached(Socket);

impl Detached {
    pub(crate) const fn new(socket: Socket) -> Self {
        Self(socket)
    }

    /// Moves the socket to the runtime of the calling thread, and keeps its TLS session.
    pub(super) fn attach(self) -> io::Result<Coalesced<Socket>> {
        let mut socket = self.0;
        let stream = match &mut socket {
            Socket::Plain(stream) => stream,
            Socket::Secure(session) => session.transport_mut(),
        };
        stream.move_to_this_runtime()?;
        Ok(Coalesced::new(socket))
    }
}

/// A request to the node thread to open a call connection.
pub struct Dial {
    pub(crate) to: NodeId,
    pub(crate) result: oneshot::Sender<Result<Detached, String>>,
}

/// A call connection that another member has opened.
pub struct Accepted {
    pub(super) from: NodeId,
    pub(super) socket: Detached,
    /// Counts the connection against [`CONNECTIONS_MAX`].
    pub(super) permit: OwnedSemaphorePermit,
}

/// Distributes inbound call connections over the client threads.
pub(crate) struct Distributor {
    threads: Vec<mpsc::UnboundedSender<Accepted>>,
    next: Cell<usize>,
    permits: Arc<Semaphore>,
}

impl Distributor {
    /// Hands a connection to the next client thread, or closes it and returns why.
    pub(crate) fn hand_over(&self, from: NodeId, socket: Socket) -> Result<(), &'static str> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| "too many call connections")?;
        let thread = self.next.replace((self.next.get() + 1) % self.threads.len());
        let accepted = Accepted { from, socket: Detached(socket), permit };
        self.threads[thread].send(accepted).map_err(|_| "this member is stopping")
    }
}

/// The node thread's ends of the channels.
pub struct NodeSide {
    pub(crate) dials: mpsc::Receiver<Dial>,
    pub(crate) distributor: Distributor,
}

/// Creates the channels: the node thread's ends, the sender of dial requests, and a receiver for each client thread.
pub fn channels(threads: usize) -> (NodeSide, mpsc::Sender<Dial>, Vec<mpsc::UnboundedReceiver<Accepted>>) {
    let (dial, dials) = mpsc::channel(CONNECTIONS_MAX);
    let (threads, receivers) = (0..threads).map(|_| mpsc::unbounded_channel()).unzip();
    let distributor = Distributor { threads, next: Cell::new(0), permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)) };
    (NodeSide { dials, distributor }, dial, receivers)
}
