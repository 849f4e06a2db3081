//! Reads the segments in order and finds where the log ends.
//!
//! Invariant: the result is a sequence of frames, flush by flush, that is unbroken unless it has a [`Gap`], and no
//! later frame exists after its end. See [`super::torn_tail`] for the rules and their reasons.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Fault, GroupId};
use bytes::Bytes;

use super::frame::{FRAME_HEADER_BYTES, FrameHeader};
use super::gap::Gap;
use super::index::{Location, LogIndex};
use super::record::{Change, damaged, decode_record};
use super::recovery::lost;
use super::segment::{FIRST_FRAME, Segment, segment_name};
use crate::disk::{BLOCK_BYTES, Disk};

/// Bytes read ahead while scanning.
pub(super) const WINDOW_BYTES: u64 = 1024 * 1024;

/// A position in the log.
#[derive(Clone, Copy)]
pub(super) struct LogPosition {
    /// Position in the list of segments.
    pub(super) segment: usize,
    pub(super) offset: u64,
}

/// What was read so far.
pub(super) struct Scan {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) index: LogIndex,
    /// The last frame taken.
    pub(super) last: Option<FrameHeader>,
    /// Last turn of the last complete flush.
    pub(super) lsn: u64,
    pub(super) oldest: u64,
    /// Changes of a flush that is not complete yet.
    pending: Vec<(GroupId, Change, Location)>,
    /// Where that flush starts.
    pending_from: Option<LogPosition>,
    /// The last complete flush starts and ends here.
    pub(super) start: LogPosition,
    pub(super) end: LogPosition,
    /// The counters as they were there.
    pub(super) sequence: u64,
    pub(super) flush: u64,
    /// Segments before this number do not connect to it.
    gap_before: u64,
    /// Where no frame was found, in the last segment read: the first suspect if it turns out that one is missing.
    pub(super) stop: Option<(Arc<Segment>, u64)>,
    pub(super) gap: Option<Gap>,
    /// The position and the offset of the frame after the gap, until a frame is taken.
    pub(super) resumes_at: Option<(usize, u64)>,
    /// A sector that cannot be read where the next frame would be. It cannot be taken for an interrupted write.
    unreadable: Option<Fault>,
}

impl Scan {
    /// Nothing read yet.
    pub(super) fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            index: LogIndex::default(),
            last: None,
            lsn: 0,
            oldest: 0,
            pending: Vec::new(),
            pending_from: None,
            start: LogPosition { segment: 0, offset: FIRST_FRAME },
            end: LogPosition { segment: 0, offset: FIRST_FRAME },
            sequence: 1,
            flush: 1,
            gap_before: 0,
            stop: None,
            gap: None,
            resumes_at: None,
            unreadable: None,
        }
    }

    /// Reads all segments, in ascending order.
    pub(super) fn run(mut self, segments: &[(Arc<Segment>, u64)]) -> Result<Self, Fault> {
        for (position, (segment, size)) in segments.iter().enumerate() {
            if position > 0 && segment.number != segments[position - 1].0.number + 1 {
                // Only segments that are not needed any more may be missing: checked once that is known.
                let (disk, damage) = (self.disk, self.index.damage);
                self = Self { gap_before: segment.number, ..Self::new(disk) };
                self.index.damage = damage;
                self.end.segment = position;
            }
            self.scan_segment(position, segment, *size)?;
        }
        let first = segments.first().map_or(0, |(segment, _)| segment.number);
        // Without a complete flush after the gap, it is not known which segments are needed.
        let needed = if self.gap.is_some() && self.oldest == 0 { first } else { self.oldest.max(1) };
        if first > needed || self.gap_before > needed {
            let missing = if first > needed { needed } else { self.gap_before - 1 };
            let place = self.disk.describe(&segment_name(missing));
            return Err(damaged(&place, 0, "this segment of the log is missing"));
        }
        if let Some(fault) = self.unreadable.take() {
            self.begin_gap(fault, (u32::MAX, 0));
        }
        if self.gap.is_none() {
            self.check_holes()?;
        }
        Ok(self)
    }

    fn scan_segment(&mut self, position: usize, segment: &Arc<Segment>, size: u64) -> Result<(), Fault> {
        let number = segment.short_number();
        let mut window = Window::new(segment, size);
        let mut offset = FIRST_FRAME;
        loop {
            while let Some((header, body)) = window.frame(offset)?
                && self.continues(&header, position, offset)
            {
                self.index.segments.entry(number).or_insert_with(|| Arc::clone(segment));
                self.take_frame(position, segment, offset, header, &body)?;
                offset += header.span();
                self.index.ends.insert(number, offset);
            }
            self.unreadable = self.unreadable.take().or(window.bad_sector_in_frame(offset)?);
            let Some((fault, next)) = self.check_rest(position, &mut window, offset)? else { break };
            self.index.damage.note(segment.number, &fault);
            self.begin_gap(fault, (number, next));
            self.resumes_at = Some((position, next));
            offset = next;
        }
        self.stop = Some((Arc::clone(segment), offset));
        Ok(())
    }

    fn begin_gap(&mut self, fault: Fault, end: (u32, u64)) {
        self.pending.clear();
        self.pending_from = None;
        self.gap = Some(Gap::new(fault, end, &self.index, self.gap.take()));
    }

    /// Whether a valid frame is the one that must follow.
    fn continues(&self, header: &FrameHeader, position: usize, offset: u64) -> bool {
        if self.resumes_at.is_some() {
            return self.resumes_at == Some((position, offset));
        }
        let Some(last) = &self.last else {
            // The very first frame. After a gap, or if older segments were released, its numbers are unknown; a new log
            // starts with 1.
            return offset == FIRST_FRAME && self.end.segment == position;
        };
        // Also rejects a frame that follows a position at which the log ended within a segment: the sequence has moved
        // on there.
        let flush = if last.more { last.flush } else { last.flush + 1 };
        header.sequence == last.sequence + 1 && header.flush == flush
    }

    fn take_frame(
        &mut self,
        position: usize,
        segment: &Arc<Segment>,
        offset: u64,
        header: FrameHeader,
        body: &Bytes,
    ) -> Result<(), Fault> {
        if self.pending_from.is_none() {
            self.pending_from = Some(LogPosition { segment: position, offset });
        }
        let mut at = 0;
        while at < body.len() {
            let record_offset = offset + (FRAME_HEADER_BYTES + at) as u64;
            let record = decode_record(&body.slice(at..), segment.address(record_offset))
                .map_err(|detail| damaged(&segment.place(&*self.disk), record_offset, &detail))?;
            let location = Location {
                segment: segment.short_number(),
                offset: u32::try_from(record_offset).expect("segments are smaller than 4 GiB"),
                len: u32::try_from(record.bytes).expect("records are smaller than a segment"),
            };
            at += record.bytes;
            self.pending.push((record.group, record.change, location));
        }
        self.last = Some(header);
        self.resumes_at = None;
        self.unreadable = None;
        if header.more {
            return Ok(());
        }
        for (group, change, location) in std::mem::take(&mut self.pending) {
            if let Some(gap) = &mut self.gap {
                gap.observe(group, &change);
            }
            self.index
                .apply(group, &change, location)
                .map_err(|detail| damaged(&segment.place(&*self.disk), u64::from(location.offset), &detail))?;
        }
        self.start = self.pending_from.take().unwrap_or(self.end);
        self.end = LogPosition { segment: position, offset: offset + header.span() };
        (self.lsn, self.oldest) = (header.lsn, header.oldest);
        (self.sequence, self.flush) = (header.sequence + 1, header.flush + 1);
        Ok(())
    }

    fn check_holes(&self) -> Result<(), Fault> {
        for (group, log) in &self.index.groups {
            if let Some(hole) = log.hole() {
                return Err(lost(*group, &format!("entry {hole} is missing")));
            }
        }
        Ok(())
    }
}

/// Reads a segment in large pieces. A block that the disk cannot read is zeros.
pub(super) struct Window<'a> {
    pub(super) segment: &'a Segment,
    pub(super) size: u64,
    start: u64,
    bytes: Bytes,
    /// The offsets of those blocks, with their faults.
    bad_sectors: BTreeMap<u64, Fault>,
}

impl<'a> Window<'a> {
    pub(super) fn new(segment: &'a Segment, size: u64) -> Self {
        Self { segment, size, start: 0, bytes: Bytes::new(), bad_sectors: BTreeMap::new() }
    }

    pub(super) fn get(&mut self, offset: u64, len: u64) -> Result<Bytes, Fault> {
        let end = self.start + self.bytes.len() as u64;
        if offset < self.start || offset + len > end {
            let take = len.max(WINDOW_BYTES).min(self.size - offset);
            let mut bytes = vec![0; take as usize];
            match self.segment.file.read_at(offset, &mut bytes) {
                Err(fault) if fault.is_corruption() => self.read_by_block(offset, &mut bytes)?,
                read => read?,
            }
            (self.start, self.bytes) = (offset, Bytes::from(bytes));
        }
        let from = (offset - self.start) as usize;
        Ok(self.bytes.slice(from..from + len as usize))
    }

    fn read_by_block(&mut self, mut offset: u64, mut bytes: &mut [u8]) -> Result<(), Fault> {
        while !bytes.is_empty() {
            let start = offset % BLOCK_BYTES as u64;
            let (block, rest) = bytes.split_at_mut(bytes.len().min(BLOCK_BYTES - start as usize));
            match self.segment.file.read_at(offset, block) {
                Err(fault) if fault.is_corruption() => {
                    block.fill(0);
                    self.bad_sectors.insert(offset - start, fault);
                }
                read => read?,
            }
            offset += block.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    /// The frame at `offset` with its records, if it is valid.
    pub(super) fn frame(&mut self, offset: u64) -> Result<Option<(FrameHeader, Bytes)>, Fault> {
        let Some(header) = self.header(offset)? else { return Ok(None) };
        Ok(self.body(offset, &header)?.map(|body| (header, body)))
    }

    /// The fault of a block that has kept the frame at `offset` from being read.
    fn bad_sector_in_frame(&mut self, offset: u64) -> Result<Option<Fault>, Fault> {
        let span = self.header(offset)?.map_or(BLOCK_BYTES as u64, |header| header.span());
        Ok(self.bad_sectors.range(offset..offset + span).next().map(|(_, fault)| fault.clone()))
    }

    /// The frame header at `offset`, if there is a valid one of a frame that fits.
    fn header(&mut self, offset: u64) -> Result<Option<FrameHeader>, Fault> {
        if offset + BLOCK_BYTES as u64 > self.size {
            return Ok(None);
        }
        let bytes = self.get(offset, FRAME_HEADER_BYTES as u64)?;
        let header = FrameHeader::read(&bytes, self.segment.address(offset));
        Ok(header.filter(|header| offset + header.span() <= self.size))
    }

    /// A frame header at `offset`, with the offset it was meant for.
    pub(super) fn find(&mut self, offset: u64) -> Result<Option<(FrameHeader, u32)>, Fault> {
        let bytes = self.get(offset, FRAME_HEADER_BYTES as u64)?;
        Ok(FrameHeader::find(&bytes, self.segment.address(offset)))
    }

    /// The records of a frame, if its body is what was written.
    fn body(&mut self, offset: u64, header: &FrameHeader) -> Result<Option<Bytes>, Fault> {
        let body = self.get(offset + FRAME_HEADER_BYTES as u64, u64::from(header.body))?;
        Ok((crc32c::crc32c(&body) == header.body_crc).then_some(body))
    }
}
