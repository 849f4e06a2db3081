//! Describes the steps of the model. Scenarios select their steps by the beginnings of these texts.

use super::{Packet, State, Step, group_id, id_of};

impl State {
    /// Describes a step for a trace.
    pub(super) fn describe_step(&self, step: &Step) -> String {
        match step {
            Step::Elect(group, node, log) => {
                format!("{} leads {} and finds {:?}", id_of(*node), group_id(*group), &log[1..])
            }
            Step::Decide(group) => {
                let entry = self.groups[*group].next_to_decide().expect("an undecided entry");
                format!("{} decides {entry:?}", group_id(*group))
            }
            Step::Apply(node, group) => {
                let index = self.nodes[*node].applied[*group].0;
                format!("{} applies {:?} of {}", id_of(*node), self.groups[*group].decided[index], group_id(*group))
            }
            Step::Demote(node, group) => {
                format!("{} learns that it no longer leads {}", id_of(*node), group_id(*group))
            }
            Step::Write(node, group) => format!("a client writes to {} at {}", group_id(*group), id_of(*node)),
            Step::Transaction(step) => step.describe(),
            Step::Read(node) => format!("a client reads at {}", id_of(*node)),
            Step::Call(node) => format!("a client reads through a holder at {}", id_of(*node)),
            Step::Hold(node, nth) => format!("{} is called for {:?}", id_of(*node), self.calls[*nth]),
            Step::Resend(node, number) => format!("{} resends request {number}", id_of(*node)),
            Step::RequestRevisions(node) => format!("{} requests revisions", id_of(*node)),
            Step::RequestCurrent(node) => format!("{} requests the current revision", id_of(*node)),
            Step::Split(node, _, command) => format!("{} proposes {command:?}", id_of(*node)),
            Step::Repeat(node) => format!("{} times out its requests", id_of(*node)),
            Step::Crash(node) => format!("{} restarts", id_of(*node)),
            Step::Import(node, command) => format!("the importer proposes {command:?} at {}", id_of(*node)),
            Step::Confirm(node, nth) => {
                format!("a quorum has confirmed that {} leads {}", id_of(*node), self.nodes[*node].confirmed[*nth].0)
            }
            Step::Deliver(nth, node, stays) => {
                let Packet { from, message, .. } = &self.net[*nth];
                let again = if *stays { ", and a duplicate stays in flight" } else { "" };
                format!("{} receives from {from}: {message:?}{again}", id_of(*node))
            }
        }
    }
}
