//! Describes the steps of the transaction model for traces and scripted scenarios.

use ::txn::{Attempt, Entry, Message, Outcome};

use super::world::{Packet, State, Step, group_id, id_of};

/// Describes a step.
pub(super) fn describe(state: &State, step: &Step) -> String {
    match step {
        Step::Begin => format!("request {} begins", state.begun),
        Step::Decide(group) => {
            let entry = state.groups[*group].next_to_decide().expect("an undecided entry");
            format!("{} decides {entry:?}", group_id(*group))
        }
        Step::Apply(node, group) => {
            let entry = &state.groups[*group].decided[state.nodes[*node].replicas[*group].applied];
            format!("{} applies {entry:?} of {}", id_of(*node), group_id(*group))
        }
        Step::Elect(group, node, log) => {
            format!("{} leads {} and finds {:?}", id_of(*node), group_id(*group), &log[1..])
        }
        Step::Demote(node, group) => format!("{} learns that it no longer leads {}", id_of(*node), group_id(*group)),
        Step::RequestRevisions(node, group) => format!("{} requests revisions for {}", id_of(*node), group_id(*group)),
        Step::Stamp(node, group) => format!("{} gets its revisions for {}", id_of(*node), group_id(*group)),
        Step::GiveUp(node, group) => {
            format!("{} times out its revision request for {}", id_of(*node), group_id(*group))
        }
        Step::Deliver(nth, node, stays) => {
            let Packet { from, message, .. } = &state.net[*nth];
            let again = if *stays { ", and a duplicate stays in flight" } else { "" };
            format!("{} receives from {}: {}{again}", id_of(*node), id_of(*from), describe_message(message))
        }
        Step::Crash(node) => format!("{} restarts", id_of(*node)),
        Step::Recover(node, txn) => format!("{} recovers {}", id_of(*node), txn.id),
        Step::TimeOut(node, job) => format!("{} times out {job}", id_of(*node)),
        Step::Repeat(node, job) => {
            format!("{} retries {}", id_of(*node), state.nodes[*node].jobs[job].coordinator.txn().id)
        }
        Step::Forget(node, group, id) => format!("{} wants to forget {id} in {}", id_of(*node), group_id(*group)),
        Step::Settle(read, group) => {
            format!("{} reports its log end to request {}", group_id(*group), state.reads[*read].request)
        }
        Step::Seal(node) => format!("{} seals the first partition", id_of(*node)),
        Step::Remove => "the first partition is removed".to_owned(),
        Step::Serve(read) => format!("request {} reads", state.reads[*read].request),
    }
}

pub(crate) fn describe_entry(entry: &Entry) -> String {
    match entry {
        Entry::Prepare(part) => format!("Prepare {}", part.txn.id),
        Entry::Finish(txn, outcome) => format!("Finish {} {}", txn.id, describe_outcome(outcome)),
        Entry::Veto(txn) => format!("Veto {}", txn.id),
        Entry::Promise(txn, attempt) => format!("Promise {} {}", txn.id, describe_attempt(*attempt)),
        Entry::Accept(txn, attempt, outcome, _) => {
            format!("Accept {} {} {}", txn.id, describe_attempt(*attempt), describe_outcome(outcome))
        }
        Entry::Resume => "Resume".to_owned(),
        Entry::Forget(ids) => format!("Forget {ids:?}"),
    }
}

fn describe_attempt(attempt: Attempt) -> String {
    format!("{} of {}", attempt.round, attempt.by)
}

fn describe_outcome(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Committed { revision, branch } => format!("commit at {revision} {branch:?}"),
        Outcome::Aborted => "abort".into(),
    }
}

pub(crate) fn describe_message(message: &Message) -> String {
    match message {
        Message::Propose(group, entry) => format!("{} to {group}", describe_entry(entry)),
        Message::Remind(group, txn, revision) => format!("Remind {group} of {} at {revision}", txn.id),
        Message::Inquire(group, txn) => format!("Inquire {} of {group}", txn.id),
        Message::Response(group, id, response) => format!("{group} responds about {id}: {response:?}"),
    }
}
