//! The log on a disk that fills up.

use std::sync::Arc;

use base::{GroupId, Index};
use kernel::Record;

use super::{IDENTITY, SMALL, entry, open, position};
use crate::disk::MemDisk;
use crate::wal::{Loaded, Space, Wal, WalOptions};

fn maintain(wal: &mut Wal) {
    let steps = (0..100).take_while(|_| wal.maintain().expect("maintenance")).count();
    assert!(steps < 100, "maintenance does not end");
}

fn write(wal: &mut Wal, group: GroupId, record: Record) {
    wal.append(wal.next_lsn(), &[(group, vec![record])]).expect("append");
    wal.sync().expect("sync");
}

/// A member refuses writes while its log is full, so no flush comes that would free the released segment.
#[test]
fn a_full_log_with_a_released_segment_recovers_without_a_flush_when_the_disk_grows() {
    let disk = MemDisk::new(0);
    let (mut wal, _) = open(&disk);
    let mut index = 0;
    while wal.active.segment.number == 1 {
        index += 1;
        write(&mut wal, GroupId(1), Record::Append(vec![entry(index, 1, 3000)].into()));
    }
    // Enough for the next segment, but not for a spare.
    disk.set_capacity(Some(disk.used() + SMALL.segment_bytes * 3 / 2));
    maintain(&mut wal);
    write(&mut wal, GroupId(1), Record::Compact { base: position(index, 1), keep_suffix: true });
    maintain(&mut wal);
    assert!(wal.is_full());
    assert_eq!((wal.spares.ready(), wal.spares.leaving.len()), (0, 1));

    disk.set_capacity(None);
    maintain(&mut wal);
    assert_eq!(wal.space(), Space::Ample);
}

#[test]
fn a_log_shrinks_without_writes_and_keeps_the_entries_of_an_idle_group() {
    const MIB: u64 = 1 << 20;
    let (idle, busy) = (GroupId(1), GroupId(2));
    let disk = MemDisk::new(0);
    let open_with = |options| Wal::open(Arc::new(disk.clone()), IDENTITY, options).expect("open").0;
    let open = || open_with(WalOptions::default());
    let write = |wal: &mut Wal, group, record| {
        write(wal, group, record);
        maintain(wal);
    };
    // Releases up to 0.3 have large segments.
    let mut wal = open_with(WalOptions { segment_bytes: 24 * MIB, may_create: true });
    let (kept, payload) = (entry(1, 1, 2 << 20), entry(1, 1, 6 << 20));
    write(&mut wal, idle, Record::Append(vec![kept.clone()].into()));
    for index in 1..=7 {
        write(&mut wal, busy, Record::Append(vec![kernel::Entry { index: Index(index), ..payload.clone() }].into()));
    }
    write(&mut wal, busy, Record::Compact { base: position(7, 1), keep_suffix: true });
    drop(wal);
    let mut wal = open();
    maintain(&mut wal);
    assert_eq!(wal.active.size, 24 * MIB);

    disk.set_capacity(Some(disk.used()));
    wal.set_shrinking(true);
    let steps = (0..200).take_while(|_| wal.shrink().expect("a step")).count();
    assert!(steps < 200, "shrinking does not end");
    assert!(disk.used() < 34 * MIB && !wal.is_full(), "{} bytes are left", disk.used());
    drop(wal);
    disk.crash(1);
    let mut wal = open();
    let Ok(Loaded::Entries(found)) = wal.reader().load(idle, Index(1), Index(2), usize::MAX) else { panic!("lost") };
    assert!(found == [kept]);

    for index in 8..=10 {
        write(&mut wal, busy, Record::Append(vec![kernel::Entry { index: Index(index), ..payload.clone() }].into()));
    }
    assert!(wal.active.size < 12 * MIB && wal.spares.next_capacity() < 12 * MIB);
}

#[test]
fn a_long_log_is_freed_in_bounded_steps_without_further_writes() {
    let (disk, idle, busy) = (MemDisk::new(0), GroupId(1), GroupId(2));
    let (mut wal, _) = open(&disk);
    let kept = entry(1, 1, 100);
    for index in 1..=600 {
        write(&mut wal, busy, Record::Append(vec![entry(index, 1, 3000)].into()));
        if index == 300 {
            write(&mut wal, idle, Record::Append(vec![kept.clone()].into()));
        }
        maintain(&mut wal);
    }
    let files = || disk.used() / SMALL.segment_bytes;
    assert!(files() > 80 && !wal.sync_to_free_segments().expect("no sync"), "{} files", files());
    write(&mut wal, busy, Record::Compact { base: position(600, 1), keep_suffix: true });
    let mut before = files();
    while wal.maintain().expect("maintenance") || wal.sync_to_free_segments().expect("a sync") {
        let (before, after) = (std::mem::replace(&mut before, files()), files());
        assert!(before <= after + 12, "one step went from {before} to {after} files");
    }
    assert!(files() <= 16, "{} files are left", files());
    drop(wal);
    disk.crash(1);
    let loaded = open(&disk).0.reader().load(idle, Index(1), Index(2), usize::MAX);
    assert_eq!(loaded, Ok(Loaded::Entries(vec![kept])));
}
