//! Connects the workers of a job to the nodes.

use base::{GroupId, NodeId};

use super::clients::{Call, Caller};
use super::cluster::cluster;
use super::workers::{Context, JobStep};
use super::{SimEvent, World};
use crate::counters::Counter;
use crate::history::{ClientReply, ClientRequest};
use crate::report::FailureKind;

impl World<'_> {
    pub(super) fn job_step(&mut self, step: JobStep) {
        let Some(work) = &mut self.jobs else { return };
        let mut context = Context {
            schedule: &mut self.schedule,
            tickets: &mut self.tickets,
            history: &mut self.clients.history,
            counters: &mut self.counters,
            operator: &self.operator,
            founders: self.config.nodes,
            healed: self.healed,
            result: Ok(()),
        };
        work.step(&mut context, step);
        let result = context.result;
        self.check(FailureKind::Jobs, result);
    }

    pub(super) fn job_request(&mut self, ticket: u64, node: NodeId, request: ClientRequest) {
        let machine = self.index_of(node);
        let state = &self.machines[machine];
        if !state.is_ready() {
            return self.reply_to_job(ticket, ClientReply::NotApplied);
        }
        let group = state.routes().group_of(&request).unwrap_or(GroupId::META);
        let call = Call { caller: Caller::Job, machine, life: state.life, group, read: None };
        self.submit(machine, ticket, call, request);
    }

    /// Sends a reply from a node to a worker.
    pub(super) fn reply_to_job(&mut self, ticket: u64, reply: ClientReply) {
        let lost = if self.healed { 0 } else { self.plan.shape.replies_lost };
        if let Some(delay) = self.jobs.as_mut().and_then(|work| work.reply_delay(lost)) {
            self.schedule.after(delay, SimEvent::Job(JobStep::Reply { ticket, reply: Box::new(reply) }));
        }
    }

    pub(super) fn check_job(&mut self) {
        let Some(work) = &self.jobs else { return };
        let lost = self.check(FailureKind::Jobs, work.check(cluster!(self))).unwrap_or(0);
        self.counters.add(Counter::TasksLost, lost);
    }
}
