//! What clients and watches have received, and the single store that must agree with it.
//!
//! | | invariant |
//! |---|---|
//! | Q1 | a transaction has one outcome everywhere, and a request takes effect at one revision |
//! | Q2 | each response is that of the single store |
//! | Q3 | watches receive the events of that store, and the partitions end with its pairs |

use std::collections::BTreeMap;

use base::Revision;
use bytes::Bytes;
use mvcc::{Change, KeyValue, OutcomeResult};
use txn::{Outcome, TxnId};

use super::Config;
use super::replica::{initial_store, pairs, stamped};
use super::requests::GROUPS;

/// The events of each key at each revision, as text.
type Events = BTreeMap<(Revision, Bytes), Vec<String>>;

#[derive(Clone, Default, Hash)]
pub(super) struct History {
    pub(super) outcomes: BTreeMap<TxnId, Outcome>,
    /// The revision of each request that was executed.
    revisions: BTreeMap<usize, Revision>,
    responses: BTreeMap<usize, String>,
    events: Events,
}

impl History {
    pub(super) fn decide(&mut self, id: TxnId, outcome: &Outcome) -> Result<(), String> {
        match self.outcomes.insert(id, outcome.clone()) {
            Some(other) if other != *outcome => Err(format!("Q1: {id} ends as {other:?} and as {outcome:?}")),
            _ => Ok(()),
        }
    }

    pub(super) fn execute(&mut self, request: usize, revision: Revision) -> Result<(), String> {
        match self.revisions.insert(request, revision) {
            Some(other) if other != revision => Err(format!("Q1: request {request} runs at {other} and {revision}")),
            _ => Ok(()),
        }
    }

    pub(super) fn respond(&mut self, request: usize, revision: Revision, result: &OutcomeResult) -> Result<(), String> {
        self.responses.insert(request, describe(result));
        self.execute(request, revision)
    }

    pub(super) fn watch(&mut self, changes: &[Change]) {
        collect(&mut self.events, changes);
    }

    /// Checks a complete history, after which the partitions have the pairs `found`.
    pub(super) fn check(&self, config: &Config, found: &[KeyValue]) -> Result<(), String> {
        let mut serial = initial_store(&GROUPS);
        let mut events = Events::new();
        let mut order: Vec<_> = self.revisions.iter().collect();
        order.sort_unstable_by_key(|(_, revision)| **revision);
        for (request, revision) in order {
            let (outcome, changes, _) =
                serial.execute(&stamped(config.requests[*request].command.clone(), *revision))?;
            collect(&mut events, &changes);
            let expected = describe(&outcome.result);
            if let Some(response) = self.responses.get(request).filter(|response| **response != expected) {
                return Err(format!("Q2: request {request} at {revision} gets {response}, not {expected}"));
            }
        }
        if events != self.events {
            return Err(format!("Q3: watches receive {:?}, not {events:?}", self.events));
        }
        let expected = pairs(&*serial.view())?;
        if found == expected { Ok(()) } else { Err(format!("Q3: the partitions have {found:?}, not {expected:?}")) }
    }
}

/// If several operations cannot run, the partitions may report another one than a single store does.
fn describe(result: &OutcomeResult) -> String {
    if matches!(result, OutcomeResult::Rejected(_)) { "a reject".to_owned() } else { format!("{result:?}") }
}

fn collect(events: &mut Events, changes: &[Change]) {
    for change in changes {
        for event in &change.events {
            events.entry((change.revision, event.kv.key.clone())).or_default().push(format!("{event:?}"));
        }
    }
}
