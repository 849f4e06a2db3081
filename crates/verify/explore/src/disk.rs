//! The model of a replica's disk: records become durable in write order, and a crash loses any suffix of the records
//! that are not yet durable.
//!
//! Invariant: only this file attests durability in the model, and only for records it has moved to `durable`.

use std::collections::VecDeque;

use base::{Lsn, Synced};
use kernel::{LogImage, Mark, Record, Recovered};

/// Log and state machine of one replica.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Disk {
    pub(crate) durable: LogImage,
    /// Batches written and not yet durable, oldest first.
    batches: VecDeque<Vec<Record>>,
    /// The state machine as last made durable.
    pub(crate) flushed: Mark,
    /// Only the mark of the state machine is left.
    pub(crate) lacks_state: bool,
}

impl Disk {
    /// Writes a batch.
    pub(crate) fn write(&mut self, records: Vec<Record>) {
        self.batches.push_back(records);
    }

    /// Batches that are not durable.
    pub(crate) fn batches(&self) -> u64 {
        self.batches.len() as u64
    }

    /// What is not durable, in pieces that a crash keeps or loses whole: records, or batches if they are `atomic`.
    pub(crate) fn unsynced(&self, atomic: bool) -> usize {
        if atomic { self.batches.len() } else { self.batches.iter().map(Vec::len).sum() }
    }

    /// Makes the oldest batch durable; `lsn` is its number.
    pub(crate) fn sync(&mut self, lsn: Lsn) -> Option<Synced<Lsn>> {
        let records = self.batches.pop_front()?;
        records.iter().for_each(|record| self.durable.apply(record));
        Some(Synced::attest(lsn))
    }

    /// What a reader of the disk sees while the machine runs.
    pub(crate) fn written(&self) -> LogImage {
        let mut image = self.durable.clone();
        self.batches.iter().flatten().for_each(|record| image.apply(record));
        image
    }

    /// Loses what is not durable, but for the first `kept` pieces. Returns what is lost.
    pub(crate) fn crash(&mut self, kept: usize, atomic: bool) -> Vec<Record> {
        let mut pieces: Vec<Vec<Record>> = std::mem::take(&mut self.batches).into();
        if !atomic {
            pieces = pieces.into_iter().flatten().map(|record| vec![record]).collect();
        }
        let lost = pieces.split_off(kept);
        pieces.iter().flatten().for_each(|record| self.durable.apply(record));
        lost.into_iter().flatten().collect()
    }

    /// What a starting replica is given.
    pub(crate) fn recover(&self) -> Recovered {
        Recovered { lacks_state: self.lacks_state, ..self.durable.recover(self.flushed.clone()) }
    }
}
