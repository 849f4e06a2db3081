//! Seals the log: writes a flush that only restates each group's promises and the end of its log.
//!
//! A seal changes nothing, and consists of ordinary records. It is evidence for recovery. As a later flush, it shows
//! that damage in the one before is not an interrupted write. Its records show `gap` what older damage has lost.

use base::Fault;

use super::Wal;
use super::record::Change;

/// More than the records of one group take in a seal.
const GROUP_BYTES: u64 = 128;

impl Wal {
    /// Seals the log, unless its last flush is a seal or the disk is too full. Call this when no writes arrive, before
    /// a stop, and whenever [`Self::needs_seal`].
    ///
    /// # Errors
    /// As [`Wal::sync`].
    pub fn seal(&mut self) -> Result<(), Fault> {
        self.check()?;
        let groups = self.read_index().groups.len() as u64;
        if self.is_sealed || groups == 0 || !self.ensure_capacity(groups * GROUP_BYTES)? {
            return Ok(());
        }
        // The index knows only what is durable.
        self.sync()?;
        let staged = self.stage_seal();
        self.poison_on_error(staged)?;
        self.sync()?;
        self.is_sealed = true;
        self.sealed_segment = self.active.segment.number;
        Ok(())
    }

    /// Whether the active segment has no seal yet, so that a log that is never idle would have none.
    #[must_use]
    pub fn needs_seal(&self) -> bool {
        self.sealed_segment != self.active.segment.number
    }

    fn stage_seal(&mut self) -> Result<(), Fault> {
        let index = self.index.read();
        for (group, log) in &index.groups {
            self.staging.put(&index, *group, Change::HardState(log.hard), None)?;
            self.staging.put(&index, *group, Change::Truncate { from: log.last().next() }, None)?;
        }
        Ok(())
    }
}
