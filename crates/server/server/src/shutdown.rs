//! Graceful shutdown: transfers leadership, lets open requests finish, and stops the threads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base::{Fault, GroupId, NodeId};
use member::state::MemberState;
use node::{Condition, Event, Request};
use tracing::{info, warn};

use crate::{Control, Server, repair};

/// How long a stopping leader waits for its successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

impl Server {
    /// Transfers leadership, lets open requests finish, stops all threads. Blocks until everything is closed.
    pub fn shutdown(mut self) {
        self.stop(true);
    }

    /// Like [`Self::shutdown`], but transfers no leadership, so the other members see a failure.
    pub fn kill(mut self) {
        self.stop(false);
    }

    /// Shuts down after a fault. Returns whether the fault is damage, which the next start sets aside.
    ///
    /// # Errors
    /// The engine is still in use.
    pub fn stop_for_repair(mut self) -> Result<bool, Fault> {
        self.stop(true);
        let engine = Arc::clone(self.control.state.stores.engine());
        // Another fault, such as a removal from the cluster, may have come first.
        let Err(fault @ Fault::Corrupt { .. }) = self.failure.wait() else {
            return Ok(false);
        };
        drop(self);
        // Damage stops a thread only in rows that a start needs too.
        if engine.is_damage(&fault) { repair::take(engine).map(|_| true) } else { Ok(false) }
    }

    fn stop(&mut self, is_graceful: bool) {
        if self.stopping.swap(true, Ordering::SeqCst) {
            return;
        }
        if is_graceful {
            self.hand_over();
        } else {
            self.failure.stopped();
        }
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
        self.transfer([(GroupId::META, None)], until);
        let MemberState { member_list, node_status, stores, .. } = &*self.control.state;
        let (me, leaders, placement) = (member_list.me().id, node_status.leaders(), stores.placement());
        let meta_leader = leaders.iter().find_map(|(group, leader)| leader.filter(|_| *group == GroupId::META));
        let successor = |partition| match &placement {
            Some(table) => {
                let preferred = table.holders(partition).first().copied();
                preferred.filter(|preferred| !node_status.missing_in(partition).contains(preferred))
            }
            // The leader of the meta group runs the revision oracle, so it can lead every partition at once.
            None => meta_leader,
        };
        let led = leaders.iter().filter(|(group, leader)| *group != GroupId::META && *leader == Some(me));
        self.transfer(led.map(|(group, _)| (*group, successor(*group).filter(|next| *next != me))), until);
    }

    /// Transfers the leadership of each group to the given node, or else to its best follower, and waits no longer than
    /// `until`.
    fn transfer(&self, groups: impl IntoIterator<Item = (GroupId, Option<NodeId>)>, until: Instant) {
        let Control { mailbox, node, .. } = &self.control;
        let request = |(group, to)| (mailbox.open(), Request::TransferLeadership { group, to });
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
        self.stop(true);
    }
}

fn join(threads: impl Iterator<Item = JoinHandle<()>>) {
    for thread in threads {
        if thread.join().is_err() {
            warn!("a thread panicked");
        }
    }
}
