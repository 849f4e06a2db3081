//! Reads what is left of a log for a recovery, which needs its entries but not its promises.
//!
//! Invariant: nothing is written. The entries of a group are consecutive, and were its log at some time.

use std::sync::Arc;

use base::{Ballot, Fault, GroupId, Index};
use kernel::{Mark, Position, Recovered};
use parking_lot::RwLock;

use super::gap::Gap;
use super::recovery::{connects, list, load, open_segments, recovered};
use super::scan::Scan;
use super::{WalIdentity, WalReader};
use crate::disk::Disk;

/// A log that may be damaged.
pub struct SalvagedLog {
    reader: WalReader,
    gap: Option<Gap>,
}

impl SalvagedLog {
    /// Reads the log in `wal/` on `disk`.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if a segment is missing or unusable; [`Fault::Refused`]; [`Fault::Io`].
    pub fn read(disk: Arc<dyn Disk>, identity: WalIdentity) -> Result<Self, Fault> {
        let (numbers, _) = list(&*disk, false)?;
        let mut scan = Scan::new(Arc::clone(&disk));
        let segments = open_segments(&*disk, identity, &numbers, &mut scan.index)?;
        let Scan { index, gap, .. } = scan.run(&segments)?;
        Ok(Self { reader: WalReader { disk, index: Arc::new(RwLock::new(index)) }, gap })
    }

    /// The first damage that has made frames unreadable.
    #[must_use]
    pub fn damage(&self) -> Option<&Fault> {
        self.gap.as_ref().map(|gap| &gap.fault)
    }

    /// The index after which a group's log begins.
    #[must_use]
    pub fn base(&self, group: GroupId) -> Index {
        self.reader.base(group).index
    }

    /// The last index that a group's log is known to have had, and whether it is known to have ended there.
    #[must_use]
    pub fn end(&self, group: GroupId) -> (Index, bool) {
        let seen = self.reader.last(group).unwrap_or_default();
        match self.gap.as_ref().map(|gap| gap.proven_end(group)) {
            None => (seen, true),
            Some(Some(end)) => (end, true),
            Some(None) => (seen, false),
        }
    }

    /// The readable entries of a group that follow a state at `mark`; `None` if the log begins later.
    ///
    /// # Errors
    /// Those of [`WalReader::load`].
    pub fn after(&self, group: GroupId, mark: &Mark) -> Result<Option<Recovered>, Fault> {
        let position: Position = mark.position;
        let index = self.reader.index.read();
        let Some(log) = index.groups.get(&group) else { return Ok(Some(Recovered::after(mark.clone()))) };
        if position.index < log.base.index {
            return Ok(None);
        }
        let last = match &self.gap {
            None if connects(log, position) => log.last(),
            None => position.index,
            Some(gap) => match gap.intact_until(group, log, position.index) {
                last if last > position.index && log.stamp(position.index.next()) >= Some(position.stamp) => last,
                _ if connects(log, position) => gap.earlier_until(log, position.index),
                _ => position.index,
            },
        };
        let mut found = match &self.gap {
            None if last > position.index => recovered(log, mark.clone()),
            _ => Recovered { last, ..Recovered::after(mark.clone()) },
        };
        drop(index);
        found.entries = load(&self.reader, group, position.index, last)?;
        // The latest promise may be lost.
        found.promised = found.entries.iter().map(|entry| entry.stamp).fold(found.promised, Ballot::max);
        Ok(Some(found))
    }
}
