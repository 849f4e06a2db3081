//! What happens, in words.

use ::txn::{Attempt, Entry, Message, Outcome};

use super::world::{Packet, State, Step, group_id, id_of};

/// A step in words.
pub(super) fn describe(state: &State, step: &Step) -> String {
    match step {
        Step::Begin => format!("request {} begins", state.begun),
        Step::Decide(group) => {
            let entry = state.groups[*group].next_to_decide().expect("there is one");
            format!("{} decides {entry:?}", group_id(*group))
        }
        Step::Apply(node, group) => {
            let entry = &state.groups[*group].decided[state.nodes[*node].replicas[*group].applied];
            format!("{} applies {entry:?} of {}", id_of(*node), group_id(*group))
        }
        Step::Elect(group, node, log) => {
            format!("{} leads {} and finds {:?}", id_of(*node), group_id(*group), &log[1..])
        }
        Step::Hear(node, group) => format!("{} hears that it leads {} no more", id_of(*node), group_id(*group)),
        Step::Ask(node, group) => format!("{} asks for revisions for {}", id_of(*node), group_id(*group)),
        Step::Stamp(node, group) => format!("{} gets its revisions for {}", id_of(*node), group_id(*group)),
        Step::GiveUp(node, group) => format!("{} gives up its question for {}", id_of(*node), group_id(*group)),
        Step::Deliver(nth, node, stays) => {
            let Packet { from, message, .. } = &state.net[*nth];
            let again = if *stays { ", and once more later" } else { "" };
            format!("{} hears from {}: {}{again}", id_of(*node), id_of(*from), said(message))
        }
        Step::Crash(node) => format!("{} starts anew", id_of(*node)),
        Step::Recover(node, txn) => format!("{} ends {}", id_of(*node), txn.id),
        Step::Repeat(node, job) => {
            format!("{} asks again about {}", id_of(*node), state.nodes[*node].jobs[job].coordinator.txn().id)
        }
        Step::Forget(node, group, id) => format!("{} wants to forget {id} in {}", id_of(*node), group_id(*group)),
        Step::Settle(read, group) => {
            format!("{} tells request {} its end", group_id(*group), state.reads[*read].request)
        }
        Step::Serve(read) => format!("request {} reads", state.reads[*read].request),
    }
}

pub(super) fn words(entry: &Entry) -> String {
    match entry {
        Entry::Prepare(part) => format!("Prepare {}", part.txn.id),
        Entry::Finish(txn, outcome) => format!("Finish {} {}", txn.id, end(outcome)),
        Entry::Veto(txn) => format!("Veto {}", txn.id),
        Entry::Promise(txn, attempt) => format!("Promise {} {}", txn.id, tried(*attempt)),
        Entry::Accept(txn, attempt, outcome, _) => format!("Accept {} {} {}", txn.id, tried(*attempt), end(outcome)),
        Entry::Forget(ids) => format!("Forget {ids:?}"),
    }
}

fn tried(attempt: Attempt) -> String {
    format!("{} of {}", attempt.round, attempt.by)
}

fn end(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Committed { revision, branch } => format!("commit at {revision} {branch:?}"),
        Outcome::Aborted => "abort".into(),
    }
}

fn said(message: &Message) -> String {
    match message {
        Message::Propose(group, entry) => format!("{} to {group}", words(entry)),
        Message::Inquire(group, txn) => format!("Inquire {} of {group}", txn.id),
        Message::Answer(group, id, answer) => format!("{group} says of {id}: {answer:?}"),
    }
}
