//! Buffers events from peers until the node's next turn.

use std::cell::RefCell;

use node::Event;
use tokio::sync::Notify;

/// The buffered events. Only the node thread uses them, so there is no lock.
#[derive(Default)]
pub(crate) struct Inbox {
    events: RefCell<Vec<Event>>,
    arrived: Notify,
}

impl Inbox {
    pub(crate) fn push(&self, event: Event) {
        self.events.borrow_mut().push(event);
        self.arrived.notify_one();
    }

    /// Moves everything that arrived to `into`.
    pub(crate) fn drain(&self, into: &mut Vec<Event>) {
        into.append(&mut self.events.borrow_mut());
    }

    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }
}
