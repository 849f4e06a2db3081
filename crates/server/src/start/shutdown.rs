//! Graceful shutdown: transfers leadership, lets open requests finish, and stops the threads.

use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::{GroupId, NodeId};
use node::{Condition, Event, Request};
use tracing::{info, warn};

use super::{Control, Server};
use crate::state::MemberState;
use crate::store::Layout;

/// How long a stopping leader waits for its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

impl Server {
    /// Transfers leadership, lets open requests finish, stops all threads. Blocks until everything is closed.
    pub fn shutdown(mut self) {
        self.stop();
    }

    fn stop(&mut self) {
        if self.stopping.swap(true, Ordering::SeqCst) {
            return;
        }
        self.hand_over();
        self.clients_stop.send_replace(true);
        join(self.client_threads.drain(..));
        self.failure.stopped();
        self.maintenance.stop();
        join(self.host_threads.drain(..));
        info!("stopped");
    }

    /// Transfers leadership, so that clients need not wait for an election when this node stops.
    fn hand_over(&self) {
        let until = Instant::now() + HANDOVER_TIMEOUT;
        // Otherwise spread partitions would return while open requests finish. A failed node receives nothing.
        if self.control.node.send(vec![Event::ConditionChanged(Condition::Stopping)]).is_err() {
            return;
        }
        self.transfer([GroupId::META], None, until);
        let MemberState { stores, member_list, node_status, locator, .. } = &*self.control.state;
        if let Layout::Partitioned(_) = stores.layout() {
            // The leader of the meta group runs the revision oracle, so it can lead every partition at once. If leaders
            // are spread, it passes them on later.
            let (me, leaders) = (member_list.me().id, node_status.leaders());
            let next = leaders.iter().find_map(|(group, leader)| leader.filter(|_| *group == GroupId::META));
            let led = leaders.iter().filter(|(group, leader)| *group != GroupId::META && *leader == Some(me));
            // Under a placement table it may lack the partition, so each goes to its best follower.
            let next = next.filter(|next| *next != me && locator.placement().is_none());
            self.transfer(led.map(|(group, _)| *group), next, until);
        }
    }

    /// Transfers leadership of `groups` to another node, if there is one, and waits no longer than `until`.
    fn transfer(&self, groups: impl IntoIterator<Item = GroupId>, to: Option<NodeId>, until: Instant) {
        let Control { mailbox, node, .. } = &self.control;
        let request = |group| (mailbox.open(), Request::TransferLeadership { group, to });
        let (open, events): (Vec<_>, Vec<_>) = groups
            .into_iter()
            .map(request)
            .map(|(open, request)| {
                let event = Event::Request(open.ticket, request);
                (open, event)
            })
            .unzip();
        if node.send(events).is_ok() {
            open.into_iter().for_each(|open| drop(open.wait(until.saturating_duration_since(Instant::now()))));
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop();
    }
}

fn join(threads: impl Iterator<Item = JoinHandle<()>>) {
    for thread in threads {
        if thread.join().is_err() {
            warn!("a thread panicked");
        }
    }
}
