//! Finds damage in a log that is in use, and retires the damaged segment, so that the next start does not meet it.
//!
//! The replicas have their promises and unapplied entries in memory, so nothing is lost. `gc` rewrites the live records
//! of the segment. If one of its entries is unreadable, it waits until the log is compacted past that entry.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Fault, GroupId, Index};

use super::index::LogIndex;
use super::record::damaged;
use super::scan::Window;
use super::segment::{FIRST_FRAME, Segment, is_header};
use super::{Wal, WalReader};
use crate::disk::BLOCK_BYTES;

/// The damage that was found since the log was opened.
#[derive(Default)]
pub(crate) struct LogDamage {
    /// The latest damaged segment, and its fault.
    latest: Option<(u64, Fault)>,
    /// The last unreadable entry of each group, and its segment.
    entries: BTreeMap<GroupId, (Index, u32)>,
}

impl LogDamage {
    pub(super) fn note(&mut self, segment: u64, fault: &Fault) {
        if !self.reaches(segment) {
            self.latest = Some((segment, fault.clone()));
        }
    }

    pub(super) fn note_entry(&mut self, group: GroupId, index: Index, segment: &Segment, fault: &Fault) {
        self.note(segment.number, fault);
        let found = (index, segment.short_number());
        self.entries.entry(group).and_modify(|known| *known = found.max(*known)).or_insert(found);
    }

    /// Whether this segment or a later one is damaged. Segments are freed in order.
    pub(super) fn reaches(&self, segment: u64) -> bool {
        self.latest.as_ref().is_some_and(|(latest, _)| segment <= *latest)
    }
}

impl LogIndex {
    /// The last unreadable entry of each group that still has it.
    pub(super) fn unreadable(&self) -> impl Iterator<Item = (GroupId, Index)> {
        self.damage.entries.iter().filter_map(|(group, (index, segment))| {
            let location = self.groups.get(group)?.location(*index)?;
            (location.segment == *segment).then_some((*group, *index))
        })
    }
}

impl WalReader {
    /// The damage of a segment that is not retired yet.
    #[must_use]
    pub fn damage(&self) -> Option<Fault> {
        let index = self.index.read();
        let (latest, fault) = index.damage.latest.as_ref()?;
        let oldest = index.segments.values().next()?;
        (oldest.number <= *latest).then(|| fault.clone())
    }

    /// The entries past which the logs must be compacted before the damaged segment can be retired.
    #[must_use]
    pub fn unreadable(&self) -> Vec<(GroupId, Index)> {
        self.index.read().unreadable().collect()
    }

    /// Verifies every frame that a start would read, as the device has it. `read` gets the bytes of each step, and can
    /// end the scrub.
    ///
    /// # Errors
    /// [`Fault::Corrupt`] for the last damage; [`Fault::Io`].
    pub fn scrub(&self, read: &mut dyn FnMut(u64) -> bool) -> Result<(), Fault> {
        let ends = self.index.read().ends.clone();
        let mut result = Ok(());
        for (number, end) in ends {
            // Only one segment is held at a time, so that the others can be reused.
            let Some(segment) = self.index.read().segments.get(&number).map(Arc::clone) else { continue };
            match self.verify(&segment, end) {
                Err(fault) if fault.is_corruption() => {
                    self.index.write().damage.note(segment.number, &fault);
                    result = Err(fault);
                }
                verified => verified?,
            }
            drop(segment);
            if !read(end) {
                break;
            }
        }
        result
    }

    fn verify(&self, segment: &Segment, end: u64) -> Result<(), Fault> {
        let fault = |offset, detail| damaged(&segment.place(&*self.disk), offset, detail);
        segment.file.drop_cache();
        let mut window = Window::new(segment, end);
        if !is_header(&window.get(0, BLOCK_BYTES as u64)?) {
            return Err(fault(0, "the segment header is not valid"));
        }
        let mut offset = FIRST_FRAME;
        while offset < end {
            let frame = window.frame(offset)?;
            offset += frame.ok_or_else(|| fault(offset, "the frame's checksum does not match"))?.0.span();
        }
        Ok(())
    }
}

impl Wal {
    /// One bounded step of retiring a damaged segment, including maintenance; returns whether there is more to do right
    /// now. It syncs what is staged.
    ///
    /// # Errors
    /// As [`Wal::sync`].
    pub fn retire_damaged(&mut self) -> Result<bool, Fault> {
        self.check()?;
        if self.reader().damage().is_none() || !self.has_space_for_staged() {
            return Ok(false);
        }
        self.sync()?;
        let is_active = self.read_index().damage.reaches(self.active.segment.number);
        // Recovery expects a frame in every segment before the last one.
        if is_active && self.active.offset > FIRST_FRAME && self.spares.next.is_some() {
            let rotated = self.rotate();
            self.poison_on_error(rotated)?;
        }
        Ok(self.maintain()? || !self.staging.is_empty())
    }
}
