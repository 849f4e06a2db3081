//! The voters of group 0, as the revision oracle reports them to a requester that confirms its leader.
//!
//! Invariant: the quorums are those of the [`Membership`] from which the lists are taken.

use std::collections::BTreeSet;

use base::planted::{Defect, planted};
use base::{NodeId, ReplicaId, codec};
use kernel::Membership;

/// The nodes that vote in a group. Unlike a membership, it does not grow with the number of learners.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Voters {
    incoming: Vec<NodeId>,
    /// Empty unless the membership is joint.
    outgoing: Vec<NodeId>,
}

codec!(struct Voters { incoming, outgoing });

impl Voters {
    /// Replaces the lists with those of a membership.
    pub(crate) fn follow(&mut self, membership: &Membership) {
        let replace = |nodes: &mut Vec<NodeId>, replicas: &BTreeSet<ReplicaId>| {
            nodes.clear();
            nodes.extend(replicas.iter().filter_map(|replica| membership.nodes.get(replica)));
        };
        replace(&mut self.incoming, &membership.voters);
        replace(&mut self.outgoing, &membership.outgoing);
    }

    /// Whether the nodes for which `counts` holds are a quorum.
    pub(crate) fn has_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let has_majority = |nodes: &[NodeId]| nodes.iter().filter(|node| counts(**node)).count() > nodes.len() / 2;
        let is_joint = !self.outgoing.is_empty() && !planted(Defect::OutgoingVotersIgnored);
        has_majority(&self.incoming) && (!is_joint || has_majority(&self.outgoing))
    }
}
