//! The linearizable reads that wait in a group. All reads of a round share one leadership confirmation.
//!
//! A read passes through three stages: `arrived` (until its round starts), `confirming` (until leadership is confirmed)
//! and `waiting` (until the confirmed index is applied here). After a failed confirmation it returns to `arrived` and
//! gets a *new* id. Ids are never reused, so a late or duplicate response cannot confirm a later read.

use std::collections::BTreeMap;

use base::{Index, Instant};
use kernel::ReadId;

use crate::protocol::{Effect, Response, Ticket};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader {
    pub(crate) ticket: Ticket,
    pub(crate) deadline: Instant,
}

impl Reader {
    /// The response that lets the host read the local state.
    pub(crate) fn ready(self) -> Effect {
        Effect::Reply(self.ticket, Response::ReadReady)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Reads {
    arrived: Vec<Reader>,
    confirming: BTreeMap<ReadId, Vec<Reader>>,
    waiting: BTreeMap<Index, Vec<Reader>>,
}

impl Reads {
    pub(crate) fn arrive(&mut self, reader: Reader) {
        self.arrived.push(reader);
    }

    /// Whether reads wait for a round.
    pub(crate) fn has_arrived(&self) -> bool {
        !self.arrived.is_empty()
    }

    /// Whether a confirmation is in progress.
    pub(crate) fn is_confirming(&self) -> bool {
        !self.confirming.is_empty()
    }

    /// Whether no read is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.arrived.is_empty() && self.confirming.is_empty() && self.waiting.is_empty()
    }

    pub(crate) fn take_arrived(&mut self) -> Vec<Reader> {
        std::mem::take(&mut self.arrived)
    }

    pub(crate) fn confirming(&mut self, id: ReadId, readers: Vec<Reader>) {
        let before = self.confirming.insert(id, readers);
        assert!(before.is_none(), "read id {id:?} used twice");
    }

    /// Leadership is confirmed at an index. Returns the reads that may run now; the others wait until that index is
    /// applied.
    pub(crate) fn confirmed(&mut self, id: ReadId, at: Index, applied: Index) -> Vec<Reader> {
        let readers = self.confirming.remove(&id).unwrap_or_default();
        if at <= applied {
            return readers;
        }
        self.waiting.entry(at).or_default().extend(readers);
        Vec::new()
    }

    /// Leadership was not confirmed: the reads wait for another round.
    pub(crate) fn failed(&mut self, id: ReadId) {
        self.arrived.extend(self.confirming.remove(&id).unwrap_or_default());
    }

    /// The leader has changed, so the entries after `commit` may be lost. The reads that wait for them need another
    /// round.
    pub(crate) fn on_leader_changed(&mut self, commit: Index) {
        self.arrived.extend(self.waiting.split_off(&commit.next()).into_values().flatten());
    }

    /// The state moved to `applied`. Returns the reads that may run now.
    pub(crate) fn applied(&mut self, applied: Index) -> Vec<Reader> {
        if self.waiting.first_key_value().is_none_or(|(index, _)| *index > applied) {
            return Vec::new();
        }
        let later = self.waiting.split_off(&applied.next());
        std::mem::replace(&mut self.waiting, later).into_values().flatten().collect()
    }

    /// Removes and returns the reads whose deadline has passed, in any stage.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<Reader> {
        let mut expired = Vec::new();
        let mut take = |readers: &mut Vec<Reader>| {
            expired.extend(readers.extract_if(.., |reader| reader.deadline <= now));
        };
        take(&mut self.arrived);
        self.confirming.values_mut().for_each(&mut take);
        self.waiting.values_mut().for_each(&mut take);
        self.confirming.retain(|_, readers| !readers.is_empty());
        self.waiting.retain(|_, readers| !readers.is_empty());
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reader(ticket: u64) -> Reader {
        Reader { ticket: Ticket(ticket), deadline: Instant(100) }
    }

    fn tickets(readers: Vec<Reader>) -> Vec<u64> {
        readers.into_iter().map(|reader| reader.ticket.0).collect()
    }

    #[test]
    fn a_read_waits_until_the_confirmed_index_is_applied() {
        let mut reads = Reads::default();
        reads.confirming(ReadId(1), vec![reader(1)]);
        reads.confirming(ReadId(2), vec![reader(2)]);
        assert!(reads.confirmed(ReadId(1), Index(7), Index(6)).is_empty());
        assert_eq!(tickets(reads.confirmed(ReadId(2), Index(6), Index(6))), [2]);
        assert!(reads.applied(Index(6)).is_empty());
        assert_eq!(tickets(reads.applied(Index(7))), [1]);
        assert!(reads.is_empty());
    }

    #[test]
    fn a_failed_confirmation_is_retried_and_a_late_one_confirms_nothing() {
        let mut reads = Reads::default();
        reads.confirming(ReadId(1), vec![reader(1)]);
        reads.failed(ReadId(1));
        assert!(reads.confirmed(ReadId(1), Index(0), Index(9)).is_empty());
        assert_eq!(tickets(reads.take_arrived()), [1]);
    }

    #[test]
    fn a_read_expires_wherever_it_is() {
        let mut reads = Reads::default();
        reads.arrive(reader(1));
        reads.confirming(ReadId(1), vec![reader(2)]);
        reads.confirming(ReadId(2), vec![reader(3)]);
        reads.confirmed(ReadId(2), Index(5), Index(0));
        assert!(reads.expire(Instant(99)).is_empty());
        let mut all = tickets(reads.expire(Instant(100)));
        all.sort_unstable();
        assert_eq!(all, [1, 2, 3]);
        assert!(reads.is_empty());
    }
}
