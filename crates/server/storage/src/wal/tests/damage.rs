//! Seals, and logs that continue after damage in a part that nothing needs.

use std::sync::Arc;

use base::{Defect, Fault, GroupId, Index};
use kernel::{Mark, Record, Recovered};

use super::{IDENTITY, SMALL, ballot, entry, open, position, with_defect};
use crate::disk::MemDisk;
use crate::wal::Wal;
use crate::wal::segment::segment_name;

const GROUP: GroupId = GroupId(1);

fn write(wal: &mut Wal, record: Record) {
    wal.append(wal.next_lsn(), &[(GROUP, vec![record])]).expect("append");
    wal.sync().expect("sync");
}

/// A log with the entries 1 to 3, each in a flush of its own, of which one is damaged.
fn damaged(index: u64, is_sealed: bool) -> (MemDisk, Wal) {
    let disk = MemDisk::new(0);
    let (mut wal, _) = open(&disk);
    write(&mut wal, Record::HardState { promised: ballot(1), accepted: ballot(1), commit: Index(0) });
    (1..=3).for_each(|index| write(&mut wal, Record::Append(vec![entry(index, 1, 100)].into())));
    if is_sealed {
        wal.seal().expect("seal");
    }
    let place = wal.read_index().groups[&GROUP].location(Index(index)).expect("there");
    disk.flip(&segment_name(1), u64::from(place.offset) + u64::from(place.len) - 1, 1);
    (disk, wal)
}

fn recover(disk: &MemDisk, applied: u64) -> Result<Recovered, Fault> {
    let (mut wal, log) = Wal::open(Arc::new(disk.fork()), IDENTITY, SMALL)?;
    let mark = if applied == 0 { Mark::default() } else { Mark { position: position(applied, 1), ..Mark::default() } };
    log.group(&mut wal, GROUP, mark)
}

#[test]
fn damage_in_the_last_flush_is_an_interrupted_write_only_without_a_seal() {
    assert_eq!(recover(&damaged(3, false).0, 0).map(|found| found.last), Ok(Index(2)));
    assert!(recover(&damaged(3, true).0, 0).is_err_and(|fault| fault.is_corruption()));
}

#[test]
fn a_log_is_used_after_damage_only_if_a_seal_proves_that_nothing_is_needed() {
    for (index, applied) in (1..=3).flat_map(|index| (0..=3).map(move |applied| (index, applied))) {
        let found = recover(&damaged(index, true).0, applied).map(|found| (found.promised, found.last)).ok();
        assert_eq!(found, (index <= applied).then_some((ballot(1), Index(3))), "damage in {index}, {applied} applied");
    }
    assert!(recover(&damaged(1, false).0, 3).is_err(), "the lost frame may have had a promise");
}

#[test]
fn s13_without_that_proof_an_acknowledged_entry_would_be_forgotten() {
    let found = with_defect(Defect::GapUnchecked, || recover(&damaged(3, true).0, 2));
    assert_eq!(found.map(|found| found.last), Ok(Index(2)));
}

#[test]
fn a_damaged_segment_is_retired_once_its_unreadable_entry_is_compacted() {
    let (disk, mut wal) = damaged(2, false);
    let reader = wal.reader();
    assert!(reader.scrub(&mut |_| true).is_err() && reader.damage().is_some());
    let retire = |wal: &mut Wal| {
        for _ in 0..100 {
            wal.retire_damaged().expect("a step");
        }
    };
    retire(&mut wal);
    assert_eq!((reader.unreadable(), reader.damage().is_some()), (vec![(GROUP, Index(2))], true));
    write(&mut wal, Record::Compact { base: position(2, 1), keep_suffix: true });
    retire(&mut wal);
    assert_eq!((reader.scrub(&mut |_| true), reader.damage()), (Ok(()), None));
    disk.crash_hard();
    assert_eq!(recover(&disk, 2).map(|found| found.entries), Ok(vec![entry(3, 1, 100)]));
}

#[test]
fn an_entry_whose_rewritten_copy_is_lost_is_not_read_from_a_released_segment() {
    let disk = MemDisk::new(0);
    let (mut wal, _) = open(&disk);
    write(&mut wal, Record::HardState { promised: ballot(1), accepted: ballot(1), commit: Index(0) });
    write(&mut wal, Record::Append(vec![entry(1, 1, 100)].into()));
    let place = |wal: &Wal| wal.read_index().groups[&GROUP].location(Index(1)).expect("there");
    let mut first = Vec::new();
    while place(&wal).segment == 1 {
        first = disk.contents(&segment_name(1)).expect("the first segment");
        wal.maintain().expect("maintain");
        write(&mut wal, Record::HardState { promised: ballot(1), accepted: ballot(1), commit: Index(0) });
    }
    wal.seal().expect("seal");
    let rewritten = place(&wal);
    disk.flip(&segment_name(rewritten.segment.into()), u64::from(rewritten.offset + rewritten.len) - 1, 1);
    // A crash may undo the release of the segment.
    disk.put(&segment_name(1), &first);
    assert!(recover(&disk, 0).is_err_and(|fault| fault.is_corruption()));
}
