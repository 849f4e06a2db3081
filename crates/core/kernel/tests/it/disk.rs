//! A model of a replica's disk and state machine: records become durable batch by batch, and a crash loses the others.

use std::collections::VecDeque;

use base::{Index, Lsn};
use bytes::Bytes;
use kernel::{Committed, EntryKind, LogImage, Mark, Record, Recovered};

/// Replays one record; a promise never goes back.
fn replay(image: &mut LogImage, record: &Record) {
    if let Record::HardState { promised, accepted, .. } = record {
        assert!(*promised >= image.promised, "I2: promise goes back from {} to {promised}", image.promised);
        assert!(*accepted >= image.accepted, "I2: acceptance goes back from {} to {accepted}", image.accepted);
    }
    image.apply(record);
}

/// The replicated state: every effective command in order.
#[derive(Clone, Default, Debug, PartialEq)]
pub(crate) struct Machine {
    pub(crate) mark: Mark,
    pub(crate) commands: Vec<(Index, Bytes)>,
}

impl Machine {
    /// Whether both hold the same. Stamps of decided entries need not agree in every protocol.
    pub(crate) fn agrees_with(&self, other: &Self) -> bool {
        let what = |machine: &Self| {
            let Mark { position, max_origin, membership } = machine.mark.clone();
            (position.index, max_origin, membership)
        };
        what(self) == what(other) && self.commands == other.commands
    }

    pub(crate) fn apply(&mut self, committed: &[Committed], mark: Mark) {
        for Committed { entries, .. } in committed.iter().filter(|committed| committed.effective) {
            let commands = entries.iter().filter(|entry| entry.kind == EntryKind::Command);
            self.commands.extend(commands.map(|entry| (entry.index, entry.payload.clone())));
        }
        self.mark = mark;
    }
}

#[derive(Clone, Default, Debug)]
pub(crate) struct Disk {
    pub(crate) durable: LogImage,
    /// With the batches not yet synced.
    pub(crate) written: LogImage,
    batches: VecDeque<(Lsn, Vec<Record>)>,
    pub(crate) lsn: Lsn,
    /// The state machine as last flushed.
    pub(crate) flushed: Machine,
    /// Only the mark of the state machine is left.
    pub(crate) lacks_state: bool,
}

impl Disk {
    pub(crate) fn write(&mut self, lsn: Lsn, records: Vec<Record>) {
        for record in &records {
            replay(&mut self.written, record);
        }
        self.batches.push_back((lsn, records));
    }

    /// Makes the oldest batch durable.
    pub(crate) fn sync(&mut self) -> Option<Lsn> {
        let (lsn, records) = self.batches.pop_front()?;
        for record in &records {
            replay(&mut self.durable, record);
        }
        Some(lsn)
    }

    /// Loses what is not durable, except for the first `torn` records: a batch need not be atomic. If it must be, the
    /// first `torn` batches.
    pub(crate) fn crash(&mut self, torn: usize, atomic: bool) {
        let batches = std::mem::take(&mut self.batches).into_iter().map(|(_, records)| records);
        let pieces: Vec<Vec<Record>> =
            if atomic { batches.collect() } else { batches.flatten().map(|record| vec![record]).collect() };
        for record in pieces.iter().take(torn).flatten() {
            replay(&mut self.durable, record);
        }
        self.written = self.durable.clone();
    }

    /// What a starting replica is given.
    pub(crate) fn recover(&self) -> Recovered {
        Recovered { lacks_state: self.lacks_state, ..self.durable.recover(self.flushed.mark.clone()) }
    }
}
