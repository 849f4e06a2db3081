//! Queues `Applied` events for the node thread, and wakes that thread only if it is waiting for them.

use node::Event;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

#[derive(Default)]
struct Queue {
    events: Vec<Event>,
    /// The node waits for the next event.
    is_awaited: bool,
}

/// Events in their order, from the threads that apply commands.
pub(crate) struct AppliedEvents {
    queue: Mutex<Queue>,
    node: UnboundedSender<Vec<Event>>,
}

impl AppliedEvents {
    pub(crate) fn new(node: UnboundedSender<Vec<Event>>) -> Self {
        Self { queue: Mutex::default(), node }
    }

    /// Queues events for the node's next turn, and starts that turn only if the node is waiting for them.
    pub(crate) fn push(&self, events: impl IntoIterator<Item = Event>) {
        let mut queue = self.queue.lock();
        queue.events.extend(events);
        let is_awaited = queue.is_awaited;
        drop(queue);
        if is_awaited {
            self.wake();
        }
    }

    /// Queues events and starts a turn immediately.
    pub(crate) fn push_and_wake(&self, events: impl IntoIterator<Item = Event>) {
        self.queue.lock().events.extend(events);
        self.wake();
    }

    /// Moves all events to `into`.
    pub(crate) fn take(&self, into: &mut Vec<Event>) {
        into.append(&mut self.queue.lock().events);
    }

    /// Ends a turn of the node. If the node waits for applied events, those that came during the turn move to `into`,
    /// and the next ones wake it.
    pub(crate) fn end_turn(&self, node_waits: bool, into: &mut Vec<Event>) {
        let mut queue = self.queue.lock();
        queue.is_awaited = node_waits;
        if node_waits {
            into.append(&mut queue.events);
        }
    }

    fn wake(&self) {
        // The node thread is gone only while the process stops.
        drop(self.node.send(Vec::new()));
    }
}

#[cfg(test)]
mod tests {
    use base::{GroupId, Index};
    use tokio::sync::mpsc;

    use super::*;

    fn applied(index: u64) -> [Event; 1] {
        [Event::Applied { group: GroupId(0), index: Index(index) }]
    }

    #[test]
    fn only_a_node_that_waits_is_woken() {
        let (sender, mut woken) = mpsc::unbounded_channel();
        let (applied_events, mut events) = (AppliedEvents::new(sender), Vec::new());
        applied_events.push(applied(1));
        assert!(woken.try_recv().is_err(), "the node did not wait");
        applied_events.end_turn(false, &mut events);
        assert!(events.is_empty(), "the event stays for the next turn");
        applied_events.end_turn(true, &mut events);
        assert_eq!(events.len(), 1, "an event queued before the node started waiting must not be missed");
        applied_events.push(applied(2));
        assert!(woken.try_recv().is_ok());
        applied_events.end_turn(false, &mut events);
        applied_events.push_and_wake(applied(3));
        assert!(woken.try_recv().is_ok());
        applied_events.take(&mut events);
        assert_eq!(events.len(), 3);
    }
}
