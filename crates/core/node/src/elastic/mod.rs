//! What a node does under a managed topology, with one partition or several.
//!
//! - `reports`: every node reports its state to the leader of group 0.
//! - `planning`: that leader runs the planner, and proposes its decisions.
//! - `orders`: the leader of each group changes its members as the planner has decided.
//!
//! Invariant: under an unmanaged topology, nothing here sends a message or proposes an entry.

mod orders;
mod planning;
mod reports;

use base::{ClusterVersion, GroupId, NodeId, ReplicaId};
use kernel::{Refusal, Status};
use placement::admin::is_drained;
use placement::{Intent, Report, Topology};

use crate::moves;
use crate::partitioned::Partitioned;
use crate::protocol::{Condition, PeerMessage, Response, Ticket, Usage};
use crate::turn::Turn;
use orders::Orders;
use planning::Planning;
use reports::Reporter;

#[derive(Debug, Default)]
pub(crate) struct Elastic {
    reporter: Reporter,
    orders: Orders,
    /// Present while this node leads group 0.
    planning: Option<Planning>,
    is_changing: bool,
}

impl Elastic {
    /// The node follows a newer topology.
    pub(crate) fn on_topology(&mut self, turn: &mut Turn, partitioned: Option<&mut Partitioned>) {
        if let Some(partitioned) = partitioned {
            partitioned.colocation.on_topology(&turn.config);
        }
        self.is_changing = turn.config.topology.rows.values().any(|row| row.order().is_some())
            || turn.config.topology.growth.as_ref().is_some_and(|growth| !growth.is_stopped());
        self.orders.carry_out(turn);
    }

    pub(crate) fn on_usage(&mut self, usage: Usage) {
        self.reporter.usage = usage;
    }

    pub(crate) fn on_condition(&mut self, condition: Condition) {
        self.reporter.condition = self.reporter.condition.followed_by(condition);
    }

    pub(crate) fn on_report(&mut self, turn: &mut Turn, from: NodeId, mut report: Report) {
        let is_reported =
            turn.groups.get(GroupId::META).is_some_and(|it| it.version >= ClusterVersion::REPORTED_DAMAGE);
        report.is_condition_unknown = !is_reported && !self.reporter.usage.intact_members.contains(&from);
        if let Some(planning) = Planning::renew(&mut self.planning, turn) {
            planning.on_report(turn.now, from, report);
        }
    }

    pub(crate) fn on_nomination(&mut self, turn: &mut Turn, ticket: Ticket, node: NodeId) {
        let Some(planning) = Planning::renew(&mut self.planning, turn) else {
            return turn.reply(ticket, Response::Refused(Refusal::NotLeader(turn.groups.leader(GroupId::META))));
        };
        planning.nominate(turn.now, node);
        turn.reply(ticket, Response::Done);
    }

    /// Carries out orders, sends the report if it is due, and runs the planner.
    pub(crate) fn poll(&mut self, turn: &mut Turn) {
        if !turn.config.topology.is_managed {
            return;
        }
        self.orders.carry_out(turn);
        match self.reporter.take_due(turn) {
            Some((leader, report)) if leader == turn.config.id => self.on_report(turn, leader, report),
            Some((leader, report)) => turn.send(leader, PeerMessage::Report(Box::new(report))),
            None => {}
        }
        let planning = Planning::renew(&mut self.planning, turn);
        if let Some(members) = planning.and_then(|planning| planning.advance(turn)) {
            self.orders.change_members(turn, GroupId::META, &members);
        }
    }

    /// Whether replicas are moving or partitions are being split, so that polls must not be delayed.
    pub(crate) const fn is_busy(&self) -> bool {
        self.is_changing
    }

    pub(crate) fn report(&self, turn: &Turn) -> Report {
        self.reporter.report(turn)
    }
}

/// Whether this node is being removed, which is irreversible, and no group needs it any more.
pub(crate) fn may_leave(turn: &Turn) -> bool {
    let (topology, me) = (&turn.config.topology, turn.config.id);
    let membership = || turn.groups.get(GroupId::META).and_then(planning::settled_membership);
    topology.nodes.get(&me).is_some_and(|record| record.intent == Intent::Remove)
        && turn.groups.partitions().next().is_none()
        && membership().is_some_and(|members| is_drained(topology, &moves::replicas(members), me))
}

/// Replaces the roles in the status of group 0 by those that clients see. They avoid learners, so a node is shown as
/// one only if it cannot serve them.
pub(crate) fn show_roles(topology: &Topology, status: &mut Status) {
    let members = &mut status.membership;
    members.outgoing.clear();
    for (node, record) in &topology.nodes {
        let replica = ReplicaId(node.0);
        if record.intent == Intent::Remove && !members.nodes.contains_key(&replica) {
            continue;
        }
        members.nodes.insert(replica, *node);
        let (shown, other) = match record.has_started && record.intent != Intent::Learn {
            true => (&mut members.voters, &mut members.learners),
            false => (&mut members.learners, &mut members.voters),
        };
        shown.insert(replica);
        other.remove(&replica);
    }
}
