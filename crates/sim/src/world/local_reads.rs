//! Reads that may be stale. They use the node's local state if it meets their consistency level, by the server's rule.

use base::{Consistency, GroupId, Instant};
use mvcc::RangeRequest;
use node::consistency::Plan;
use node::remote::read::Subject;

use super::World;
use super::clients::{Call, Caller, Reading};
use crate::counters::Counter;
use crate::history::{ClientReply, ClientRequest};

impl World<'_> {
    /// Serves a read from the local state if possible. Otherwise the read waits for a read barrier.
    pub(super) fn read_at_level(
        &mut self,
        ticket: u64,
        call: Call,
        level: Consistency,
        request: RangeRequest,
    ) -> Option<ClientReply> {
        let level = match level {
            // The client reduces its bound by the maximum clock drift of this run.
            Consistency::Bounded(age_max) => {
                Consistency::Bounded(age_max * (100 - self.config.profile.clock_error_percent() as u32) / 100)
            }
            level => level,
        };
        let reading = Reading::Range(request.clone());
        if self.is_remote_read(&call, &reading) {
            self.start_remote_read(ticket, call, reading, level);
            return None;
        }
        let machine = call.machine;
        let now = self.machines[machine].clock.read(self.now());
        let (reply, refresh) = self.read_here(machine, now, level, &request).unzip();
        let (ticket, call) = match refresh {
            None => (ticket, call),
            Some(true) => (self.ticket(), Call { caller: Caller::Refresh, ..call }),
            Some(false) => return reply,
        };
        if matches!(level, Consistency::Bounded(_)) {
            self.confirming.insert(ticket, now);
        }
        self.submit(machine, ticket, call, ClientRequest::Read(request));
        reply
    }

    /// The reply, and whether a refresh is due. `None` if the state is too old or was compacted, or is sealed.
    fn read_here(
        &mut self,
        machine: usize,
        now: Instant,
        level: Consistency,
        request: &RangeRequest,
    ) -> Option<(ClientReply, bool)> {
        let read = Reading::Range(request.clone());
        let (groups, routes) = (self.groups_of(machine, &read), self.machines[machine].routes());
        if self.is_any_sealed(machine, &groups) {
            return None;
        }
        let has_remote_calls = self.machines[machine].has_remote_calls(self.config);
        let process = self.machines[machine].process.as_mut()?;
        for group in routes.partitions() {
            let Some(running) = process.groups.get(group) else { continue };
            // The state may come from a snapshot, or from before the start.
            process.freshness.applied(group, &[], &running.state.state());
        }
        // These partitions may have been remote, and their holders ahead of the local replicas.
        let returned = has_remote_calls.then(|| process.freshness.acknowledged(&groups));
        let (keys, named) = (Subject::Range(request).keys(), request.revision.max(returned.unwrap_or_default()));
        let plan = process.freshness.plan(now, &groups, Some(&keys), level, named);
        let Plan::Local { revision, refresh } = plan else { return None };
        let reply = if routes.is_partitioned() {
            self.check_readable(machine, &groups, revision);
            let joined = self.stores_at(machine, &groups, revision)?;
            self.read(&joined, &read)
        } else {
            self.read(&*self.machines[machine].view(GroupId::META), &read)
        };
        self.counters.count(match level {
            Consistency::Bounded(_) => Counter::BoundedReads,
            Consistency::Session(_) => Counter::SessionReads,
            Consistency::Strong | Consistency::Snapshot | Consistency::Eventual => Counter::LocalReads,
        });
        Some((reply, refresh))
    }

    /// Records that the read barrier of a request has passed.
    pub(super) fn confirmed(&mut self, machine: usize, ticket: u64, read: &Reading) {
        let groups = self.groups_of(machine, read);
        if let (Some(requested_at), Some(process)) =
            (self.confirming.remove(&ticket), &mut self.machines[machine].process)
        {
            process.freshness.confirmed(&groups, requested_at);
        }
    }
}
