//! Recovery at start: finds the end of the log in its files, or refuses to start if damage may have lost a record
//! that is still needed.
//!
//! [`super::scan`] reads the frames, and [`super::torn_tail`] distinguishes an interrupted write from corruption.

use std::sync::Arc;

use base::planted::{Defect, planted};
use base::{Fault, GroupId, Index, Lsn};
use kernel::{Entry, Mark, Position, Recovered};
use parking_lot::RwLock;

use super::gap::Gap;
use super::index::{GroupLog, LogIndex};
use super::preallocation::Spares;
use super::reader::{Loaded, WalReader};
use super::record::{Change, damaged};
use super::scan::{LogPosition, Scan, WINDOW_BYTES};
use super::segment::{
    DIR, FIRST_FRAME, Named, Segment, WalIdentity, open_segment, parse_name, segment_name, spare_name, write_header,
};
use super::staging::{Active, Counters, Staging, frame_bytes_max};
use super::torn_tail::{TornTail, wipe};
use super::{Wal, WalOptions};
use crate::disk::Disk;

/// The number of the spare file in which the first segment is prepared.
const DRAFT: u64 = 0;

/// The result of recovery, queried once per group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecoveredLog {
    groups: Vec<GroupId>,
    torn: Option<TornTail>,
    gap: Option<Gap>,
}

impl RecoveredLog {
    /// The groups that have durable state, ascending.
    #[must_use]
    pub fn groups(&self) -> &[GroupId] {
        &self.groups
    }

    /// The unfinished write that was truncated, if any. The caller should log it.
    #[must_use]
    pub const fn torn(&self) -> Option<&TornTail> {
        self.torn.as_ref()
    }

    /// Whether damage has made some frames unreadable, so that each log begins at its mark.
    #[must_use]
    pub const fn has_gap(&self) -> bool {
        self.gap.is_some()
    }

    /// The state a group's replica starts from, given what its state machine holds. Entries above the mark are loaded.
    /// If the log does not connect to the mark (a snapshot was installed and the log had not followed yet), the log is
    /// emptied up to the mark; that change is durable with the next [`Wal::sync`].
    ///
    /// # Errors
    /// [`Fault::Corrupt`] if the log misses entries, or its group is gone although the state machine has applied some
    /// of it, or the state machine is behind the log's start, or damage may have lost a promise or an unapplied entry.
    pub fn group(&self, wal: &mut Wal, group: GroupId, mark: Mark) -> Result<Recovered, Fault> {
        wal.check()?;
        match &self.gap {
            Some(gap) => recover_after_gap(wal, gap, group, mark),
            None => recover_group(wal, group, mark),
        }
    }
}

/// The fault for a group whose log cannot be used.
pub(super) fn lost(group: GroupId, detail: &str) -> Fault {
    Fault::corrupt_with_remedy(
        format!("the log of group {group}"),
        detail,
        format!("this node may have forgotten promises: {}", crate::advice::REPLACE_NODE),
    )
}

fn recover_group(wal: &mut Wal, group: GroupId, mark: Mark) -> Result<Recovered, Fault> {
    let position = mark.position;
    let index = Arc::clone(&wal.index);
    let index = index.read();
    let Some(log) = index.groups.get(&group) else {
        if position.index.0 > 0 {
            let detail = format!("it is missing, but entries up to {} are applied", position.index);
            return Err(lost(group, &detail));
        }
        return Ok(Recovered { mark, ..Recovered::default() });
    };
    if position.index < log.base.index {
        let detail = format!("it starts after {}, but only {} is applied", log.base.index, position.index);
        return Err(lost(group, &detail));
    }
    let (mark, position) = match log.stamp(position.index.prev()).filter(|_| planted(Defect::ApplyTwice)) {
        Some(stamp) => {
            let position = Position { index: position.index.prev(), stamp };
            (Mark { position, ..mark }, position)
        }
        None => (mark, position),
    };
    let recovered = recovered(log, mark);
    if !connects(log, position) {
        let change = Change::Compact { base: position, keep_suffix: false };
        wal.staging.put(&index, group, change, None)?;
        return Ok(Recovered {
            base: position,
            last: position.index,
            runs: Vec::new(),
            sizes: Vec::new(),
            ..recovered
        });
    }
    drop(index);
    Ok(Recovered { entries: load(&wal.reader(), group, position.index, recovered.last)?, ..recovered })
}

/// The log continues from the mark, because its applied entries may have holes.
fn recover_after_gap(wal: &mut Wal, gap: &Gap, group: GroupId, mark: Mark) -> Result<Recovered, Fault> {
    let base = mark.position;
    let index = Arc::clone(&wal.index);
    let index = index.read();
    let empty = GroupLog::default();
    let log = index.groups.get(&group).unwrap_or(&empty);
    let last = gap.intact_until(group, log, base.index);
    let is_whole = gap.proven_end(group).is_some_and(|end| end <= last) || planted(Defect::GapUnchecked);
    // A lower stamp may belong to entries that a snapshot has overtaken, which a missing entry at the mark would show.
    let follows = last == base.index || log.stamp(base.index.next()) >= Some(base.stamp);
    // An entry is still found in a segment that has been released if the gap had its rewritten copy.
    let is_stored = |at| log.location(Index(at)).is_some_and(|it| index.segments.contains_key(&it.segment));
    if !is_whole || !follows || !(base.index.0 + 1..=last.0).all(is_stored) || base.index < log.base.index {
        return Err(gap.fault.clone());
    }
    let recovered = Recovered { base, last, runs: Vec::new(), sizes: Vec::new(), ..recovered(log, mark) };
    if index.groups.contains_key(&group) {
        wal.staging.put(&index, group, Change::Compact { base, keep_suffix: last > base.index }, None)?;
    }
    drop(index);
    Ok(Recovered { entries: load(&wal.reader(), group, base.index, last)?, ..recovered })
}

/// What the index knows of a log, without its unapplied entries.
pub(super) fn recovered(log: &GroupLog, mark: Mark) -> Recovered {
    let applied = mark.position.index;
    Recovered {
        promised: log.hard.promised,
        accepted: log.hard.accepted,
        commit: log.hard.commit.max(applied),
        base: log.base,
        runs: log.runs(applied),
        sizes: log.sizes(applied),
        entries: Vec::new(),
        last: log.last(),
        mark,
        lacks_state: false,
    }
}

/// Whether a log continues from an applied position. That entry is chosen: the log may hold it under a higher stamp
/// (accepted again), never under a lower one. A lower one is a different entry that a snapshot has overtaken.
pub(super) fn connects(log: &GroupLog, position: Position) -> bool {
    position.index == log.base.index || log.stamp(position.index).is_some_and(|stamp| stamp >= position.stamp)
}

/// The entries after `applied` up to `last`, all of which the index has.
pub(super) fn load(reader: &WalReader, group: GroupId, applied: Index, last: Index) -> Result<Vec<Entry>, Fault> {
    let entries = match reader.load(group, applied.next(), last.next(), usize::MAX)? {
        Loaded::Entries(entries) => entries,
        Loaded::Compacted(_) => Vec::new(),
    };
    let expected = last.0 - applied.0;
    assert!(entries.len() as u64 == expected, "{group}: {} entries loaded, {expected} indexed", entries.len());
    Ok(entries)
}

pub(super) fn open(
    disk: Arc<dyn Disk>,
    identity: WalIdentity,
    options: WalOptions,
) -> Result<(Wal, RecoveredLog), Fault> {
    disk.create_dir(DIR)?;
    let (mut numbers, mut spares) = list(&*disk, options.may_create)?;
    if numbers.is_empty() {
        create_first(&*disk, identity, options.segment_bytes)?;
        numbers.push(1);
        // The draft of an interrupted creation was listed as a spare, and is gone now.
        spares.retain(|number| *number != DRAFT);
    }
    let mut scan = Scan::new(Arc::clone(&disk));
    let segments = open_segments(&*disk, identity, &numbers, &mut scan.index)?;
    let scan = scan.run(&segments)?;
    if let Some(gap) = scan.gap.as_ref().filter(|gap| !gap.has_evidence()) {
        return Err(gap.fault.clone());
    }
    finish(disk, identity, options, &segments, scan, &spares)
}

/// The numbers of the segments in order, and those of the spares.
pub(super) fn list(disk: &dyn Disk, may_be_empty: bool) -> Result<(Vec<u64>, Vec<u64>), Fault> {
    let (mut numbers, mut spares) = (Vec::new(), Vec::new());
    for name in disk.list(DIR)? {
        match parse_name(&name) {
            Named::Segment(number) => numbers.push(number),
            Named::Spare(number) => spares.push(number),
            Named::Foreign => {}
        }
    }
    numbers.sort_unstable();
    if numbers.is_empty() && !may_be_empty {
        return Err(Fault::corrupt_with_remedy(
            disk.describe(DIR),
            "the log is missing from a data directory that had one",
            format!("this node may have forgotten promises: {}", crate::advice::REPLACE_NODE),
        ));
    }
    Ok((numbers, spares))
}

/// Opens these segments, each with its size. Damaged headers are noted in `index`.
pub(super) fn open_segments(
    disk: &dyn Disk,
    identity: WalIdentity,
    numbers: &[u64],
    index: &mut LogIndex,
) -> Result<Vec<(Arc<Segment>, u64)>, Fault> {
    let mut segments = Vec::new();
    for number in numbers {
        let (segment, damage) = open_segment(disk, identity, *number)?;
        let size = segment.bytes;
        if u32::try_from(*number).is_err() || size > super::SEGMENT_BYTES_MAX {
            return Err(damaged(&segment.place(disk), 0, "invalid segment number or size"));
        }
        if let Some(fault) = damage {
            index.damage.note(*number, &fault);
        }
        segments.push((Arc::new(segment), size));
    }
    Ok(segments)
}

/// The first segment of a new log, under its name only once it is complete.
fn create_first(disk: &dyn Disk, identity: WalIdentity, segment_bytes: u64) -> Result<(), Fault> {
    let draft = spare_name(DRAFT);
    if disk.exists(&draft)? {
        disk.remove(&draft)?;
    }
    let file = disk.create(&draft)?;
    file.zero_fill(0, segment_bytes)?;
    write_header(&*file, identity, 1, segment_bytes)?;
    disk.rename(&draft, &segment_name(1))?;
    disk.sync_dir(DIR)
}

/// Wipes everything after the end of the log, makes the recovered data durable, and classifies the other files.
fn finish(
    disk: Arc<dyn Disk>,
    identity: WalIdentity,
    options: WalOptions,
    segments: &[(Arc<Segment>, u64)],
    scan: Scan,
    spare_numbers: &[u64],
) -> Result<(Wal, RecoveredLog), Fault> {
    let Scan { mut index, start, end, sequence, flush, lsn, oldest, gap, .. } = scan;
    let oldest = oldest.max(segments.first().map_or(1, |(segment, _)| segment.number));
    let mut wiped = false;
    // Back to front, so that the remainder always looks like an interrupted flush, even if wiping is interrupted.
    for (position, (segment, size)) in segments.iter().enumerate().skip(end.segment).rev() {
        let from = if position == end.segment { end.offset } else { FIRST_FRAME };
        wiped |= wipe(segment, *size, from)?;
    }
    let (active, active_size) = &segments[end.segment];
    let from = if start.segment == end.segment { start.offset } else { FIRST_FRAME };
    rewrite(active, from, end.offset)?;
    disk.sync_dir(DIR)?;
    let torn = wiped.then(|| TornTail { file: active.place(&*disk), offset: end.offset });
    let active_number = active.short_number();
    index.segments.retain(|number, _| u64::from(*number) >= oldest && *number <= active_number);
    index.segments.insert(active_number, Arc::clone(active));
    index.ends.retain(|number, _| index.segments.contains_key(number));
    index.ends.insert(active_number, end.offset);
    let spares = sort_files(&*disk, options, segments, end, oldest, spare_numbers)?;
    let groups = index.groups.keys().copied().collect();
    let wal = Wal {
        disk,
        identity,
        options,
        index: Arc::new(RwLock::new(index)),
        staging: Staging::new(frame_bytes_max(options.segment_bytes)),
        active: Active { segment: Arc::clone(active), offset: end.offset, size: *active_size },
        counters: Counters { sequence, flush, lsn, oldest },
        spares,
        is_shrinking: false,
        is_sealed: false,
        sealed_segment: active.number,
        synced: Lsn(lsn),
        poison: None,
        flushes: 0,
        written_bytes: 0,
    };
    Ok((wal, RecoveredLog { groups, torn, gap }))
}

/// Makes the last flush durable, which a process that died may have left in the page cache only. Its bytes are written
/// again first: if its sync had failed, the cache holds them as clean and a sync alone would do nothing. Earlier
/// flushes were synced, or the last one would not be there. Equal bytes cannot tear.
fn rewrite(segment: &Arc<Segment>, from: u64, until: u64) -> Result<(), Fault> {
    let mut at = from;
    while at < until {
        let mut bytes = vec![0; (until - at).min(WINDOW_BYTES) as usize];
        segment.file.read_at(at, &mut bytes)?;
        segment.file.write_at(at, &bytes)?;
        at += bytes.len() as u64;
    }
    segment.file.sync_data()
}

/// Files that are no part of the log any more, or not yet: at most one next segment and one reserve are kept.
fn sort_files(
    disk: &dyn Disk,
    options: WalOptions,
    segments: &[(Arc<Segment>, u64)],
    end: LogPosition,
    oldest: u64,
    spare_numbers: &[u64],
) -> Result<Spares, Fault> {
    let mut spares = Spares::new(spare_numbers.iter().copied().max().unwrap_or(0));
    for (position, (segment, size)) in segments.iter().enumerate() {
        if segment.number < oldest {
            let segment = Segment { file: Arc::clone(&segment.file), ..**segment };
            spares.add_left(segment);
        } else if position == end.segment + 1 && *size == options.segment_bytes {
            let segment = Segment { file: Arc::clone(&segment.file), ..**segment };
            spares.set_next(segment, *size);
        } else if position > end.segment {
            disk.remove(&segment_name(segment.number))?;
        }
    }
    for number in spare_numbers {
        let name = spare_name(*number);
        let file = disk.open(&name)?;
        let size = file.size()?;
        if spares.ready() == 0 && size == options.segment_bytes {
            file.sync_data()?;
            spares.add_ready(name, file, size);
        } else {
            drop(file);
            disk.remove(&name)?;
        }
    }
    disk.sync_dir(DIR)?;
    Ok(spares)
}
