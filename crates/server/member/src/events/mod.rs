//! What has happened to the cluster, for `sinew events` and the console (decision 0047).
//!
//! The leader of group 0 takes an `observation` of the cluster at intervals, and records its `changes` since the stored
//! one. `background::events` does that, and also records what only one member can see.
//!
//! Invariant: no request adds an event or waits for one, and an event never names a key.

pub(crate) mod changes;
pub(crate) mod observation;
pub(crate) mod overload;

use api::sinew::v1::{ClusterEvent, ListEventsRequest, ListEventsResponse};
use base::{HistoryId, NodeId};
use mvcc::{Journal, JournalEntry, Replication};

use self::observation::Observation;
use crate::errors::Error;
use crate::state::MemberState;

/// The kind of the events that only the root role may see, because they name prefixes, users and addresses.
const LIMIT: &str = "limit";
/// The longest text or reason, in characters.
const TEXT_CHARS_MAX: usize = 400;

/// An event that needed no attention.
pub fn entry(unix_ms: u64, kind: &str, text: &str, reason: &str) -> JournalEntry {
    let [text, reason] = [text, reason].map(|text| text.chars().take(TEXT_CHARS_MAX).collect());
    JournalEntry { unix_ms, kind: kind.to_owned(), is_warning: false, text, reason }
}

/// An event that needed attention.
pub fn warning(unix_ms: u64, kind: &str, text: &str, reason: &str) -> JournalEntry {
    JournalEntry { is_warning: true, ..entry(unix_ms, kind, text, reason) }
}

/// The names of the nodes, including removed ones that still have a voter.
pub struct NodeNames(Observation);

impl NodeNames {
    /// Those that this member has applied.
    pub fn load(state: &MemberState) -> Result<Self, Error> {
        Ok(Self(Observation::of(&Journal::load(&*state.stores.cluster())?)))
    }

    /// The name of a node, or else its ID.
    #[must_use]
    pub fn get(&self, id: NodeId) -> String {
        self.0.name(id)
    }
}

/// The events that this member has applied.
pub fn read(state: &MemberState, query: &ListEventsRequest, is_root: bool) -> Result<ListEventsResponse, Error> {
    let view = state.stores.cluster();
    let is_selected = |entry: &JournalEntry| entry.unix_ms >= query.since_unix_ms && (is_root || entry.kind != LIMIT);
    let entries = Journal::entries(&*view, query.after)?.into_iter().filter(|(_, entry)| is_selected(entry));
    let events = entries.map(|(sequence, JournalEntry { unix_ms, kind, is_warning, text, reason })| ClusterEvent {
        sequence,
        unix_ms,
        kind,
        warning: is_warning,
        text,
        reason,
    });
    let incomplete = if state.node_status.has_leader() {
        ""
    } else {
        "this member has no leader, so later events are missing; see `sinew status`"
    };
    let last_sequence = Journal::load(&*view)?.last_sequence;
    let history_id = Replication::load(&*view)?.history.map_or(0, HistoryId::get);
    Ok(ListEventsResponse { events: events.collect(), last_sequence, incomplete: incomplete.to_owned(), history_id })
}

#[cfg(test)]
mod tests {
    use mvcc::{Command, Engine as _, JournalAppend, Machine, MemEngine};

    use super::*;

    #[test]
    fn a_year_of_events_leaves_only_the_latest() {
        let engine = MemEngine::new();
        let mut machine = Machine::open(&engine).expect("a machine");
        let mut apply = machine.begin(engine.view()).expect("a batch");
        for day in 0..365 {
            let append = JournalAppend { entries: vec![entry(day, "node", "a started", ""); 100], observation: None };
            apply.execute(&Command::Journal(Box::new(append)), false).expect("no fault");
        }
        engine.write(apply.finish(bytes::Bytes::new()).0).expect("no fault");
        let count_after = |after| Journal::entries(&*engine.view(), after).expect("no fault").len() as u64;
        assert_eq!([0, 36_499, 36_500].map(count_after), [Journal::ENTRIES_MAX, 1, 0]);
    }
}
