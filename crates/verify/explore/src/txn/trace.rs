//! Describes entries and messages for the traces of counterexamples.

use txn::{Attempt, Entry, Message, Outcome};

pub(super) fn describe_entry(entry: &Entry) -> String {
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

pub(super) fn describe_message(message: &Message) -> String {
    match message {
        Message::Propose(group, entry) => format!("{} to {group}", describe_entry(entry)),
        Message::Remind(group, txn, revision) => format!("Remind {group} of {} at {revision}", txn.id),
        Message::Inquire(group, txn) => format!("Inquire {} of {group}", txn.id),
        Message::Response(group, id, response) => format!("{group} responds about {id}: {response:?}"),
    }
}
