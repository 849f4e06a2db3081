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
        let mut events = self.events.borrow_mut();
        events.push(event);
        if events.len() == 1 {
            self.arrived.notify_one();
        }
    }

    /// Moves everything that arrived to `into`.
    pub(crate) fn drain(&self, into: &mut Vec<Event>) {
        into.append(&mut self.events.borrow_mut());
    }

    /// Waits until there is an event. A notification may be left over from events that a turn has already taken.
    pub(crate) async fn arrived(&self) {
        while self.events.borrow().is_empty() {
            self.arrived.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn events_that_were_taken_start_no_further_turn() {
        let inbox = Inbox::default();
        inbox.push(Event::Tick);
        inbox.drain(&mut Vec::new());
        let mut arrived = std::pin::pin!(inbox.arrived());
        assert_eq!(arrived.as_mut().now_or_never(), None);
        inbox.push(Event::Tick);
        assert_eq!(arrived.now_or_never(), Some(()));
    }
}
