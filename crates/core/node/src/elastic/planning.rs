//! Runs the planner on the leader of group 0, and proposes its decisions.
//!
//! Invariant: the planner decides only while none of its decisions is in flight, so it sees the results of all of them.
//! Its memory is lost with the leadership; a successor continues from the topology and from new reports.

use base::{Ballot, GroupId, Index, Instant, NodeId};
use kernel::Membership;
use mvcc::{Command, MemberStep, TopologyChange};
use placement::{Planner, Replica, Report, Row, Timing, Topology};

use crate::group::Group;
use crate::moves;
use crate::turn::Turn;

/// The planner of one leadership of group 0.
#[derive(Debug)]
pub(super) struct Planning {
    ballot: Ballot,
    planner: Planner,
    /// The entry with the last topology that it proposed.
    proposed: Index,
}

impl Planning {
    /// The planning of the current leadership, if this node leads group 0.
    pub(super) fn renew<'a>(known: &'a mut Option<Self>, turn: &Turn) -> Option<&'a mut Self> {
        let ballot = turn.groups.get(GroupId::META).and_then(Group::leading);
        if known.as_ref().map(|known| known.ballot) != ballot {
            let timing =
                Timing { election_timeout: turn.peers.silence_max, request_timeout: turn.config.request_timeout };
            let planner = || Planner::new(turn.config.id, timing, turn.now);
            *known = ballot.map(|ballot| Self { ballot, planner: planner(), proposed: Index(0) });
        }
        known.as_mut()
    }

    pub(super) fn on_report(&mut self, now: Instant, from: NodeId, report: Report) {
        self.planner.on_report(now, from, report);
    }

    pub(super) const fn nominate(&mut self, now: Instant, node: NodeId) {
        self.planner.nominate(now, node);
    }

    /// Proposes the next topology, if there is one. Otherwise returns the next members of group 0, if they must change.
    pub(super) fn advance(&mut self, turn: &mut Turn) -> Option<Vec<Replica>> {
        let (meta, topology) = (turn.groups.get(GroupId::META)?, &*turn.config.topology);
        assert!(topology.is_managed, "the planner runs under the unmanaged topology {}", topology.version);
        if !meta.is_ready() || meta.applied < self.proposed {
            return None;
        }
        let membership = settled_membership(meta)?;
        let members = moves::replicas(membership);
        let next = match turn.config.has_several_partitions() && topology.rows.is_empty() {
            true => with_first_rows(turn, membership)?,
            false => match self.planner.plan(turn.now, topology, &members) {
                Some(next) => next,
                None => return self.planner.next_members(turn.now, topology, &members),
            },
        };
        let step = topology.nodes.keys().find(|node| !next.nodes.contains_key(node)).copied().map(MemberStep::Remove);
        let change = TopologyChange { version: next.version, topology: next.encode(), founders: Vec::new(), step };
        let payload = Command::Topology(Box::new(change)).encode();
        self.proposed = turn.groups.touch(GroupId::META)?.propose(turn.now, payload)?;
        None
    }
}

/// The membership of a group, unless it is changing.
pub(super) fn settled_membership(group: &Group) -> Option<&Membership> {
    Some(group.replica.membership()).filter(|members| !members.is_joint() && members.index <= group.applied)
}

/// The topology with a row for each partition, once all of them have the `members` of group 0. Those no longer change,
/// so no partition gains a replica any more, and a node that a row does not list has none. The roles may differ: a
/// member that failed while it was added never becomes a voter in some partitions.
fn with_first_rows(turn: &Turn, members: &Membership) -> Option<Topology> {
    let row = |group: &Group| {
        let own = settled_membership(group).filter(|own| own.nodes == members.nodes)?;
        let mut row = Row::new(own.index, moves::replicas(own));
        row.leader = group.replica.leader().filter(|leader| row.target.contains(leader)).unwrap_or(row.leader);
        Some((group.id, row))
    };
    let mut next = turn.config.topology.next();
    next.rows = turn.groups.partitions().map(row).collect::<Option<_>>()?;
    Some(next)
}
