//! The log on a disk that fills up.

use base::GroupId;
use kernel::Record;

use super::{SMALL, entry, open, position};
use crate::disk::MemDisk;
use crate::wal::{Space, Wal};

fn maintain(wal: &mut Wal) {
    let steps = (0..100).take_while(|_| wal.maintain().expect("maintenance")).count();
    assert!(steps < 100, "maintenance does not end");
}

/// A member refuses writes while its log is full, so no flush comes that would free the released segment.
#[test]
fn a_full_log_with_a_released_segment_recovers_without_a_flush_when_the_disk_grows() {
    let disk = MemDisk::new(0);
    let (mut wal, _) = open(&disk);
    let mut index = 0;
    while wal.active.segment.number == 1 {
        index += 1;
        let compaction = Record::Compact { base: position(index, 1), keep_suffix: true };
        let records = vec![Record::Append(vec![entry(index, 1, 3000)].into()), compaction];
        wal.append(wal.next_lsn(), &[(GroupId(1), records)]).expect("append");
        wal.sync().expect("sync");
    }
    while wal.spares.next_room() == 0 {
        wal.maintain().expect("maintenance");
    }
    disk.set_capacity(Some(disk.used() + SMALL.segment_bytes / 2));
    maintain(&mut wal);
    assert!(wal.is_full());
    assert_eq!((wal.spares.ready(), wal.spares.leaving.len()), (0, 1));

    disk.set_capacity(None);
    maintain(&mut wal);
    assert_eq!(wal.space(), Space::Ample);
}
