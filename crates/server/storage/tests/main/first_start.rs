//! A crash at any point of a member's first start, and of the start after it, is survived.

use std::sync::Arc;

use base::{Fault, GroupId};
use kernel::{Mark, Record};
use storage::disk::{Disk, MemDisk};
use storage::wal::{Wal, WalOptions};
use storage::{FirstMembers, KnownPeers, Starts};

use crate::wal_basic::{IDENTITY, SMALL, entry};

const GROUP: GroupId = GroupId(0);

/// What a first start does through [`Disk`], in the server's order.
fn start(disk: &MemDisk) -> Result<Wal, Fault> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let (wal, _) = Wal::open(Arc::clone(&disk), IDENTITY, SMALL)?;
    FirstMembers { token: Some("token".to_owned()), members: Vec::new() }.write(&*disk)?;
    KnownPeers::open(Arc::clone(&disk))?;
    Starts::begin(disk, IDENTITY.node, 7)?;
    Ok(wal)
}

/// Every state in which a start on this disk can be interrupted: by `kill -9`, and by losses of power.
fn interrupted(disk: &MemDisk) -> Vec<(String, MemDisk)> {
    let whole = disk.fork();
    start(&whole).expect("a start that is not interrupted");
    let mut states = Vec::new();
    for point in 0..whole.operations() - disk.operations() {
        let stopped = disk.fork();
        stopped.power_off_after(point);
        start(&stopped).err().expect("the start is interrupted");
        let mut keep = |how: &str, end: &dyn Fn(&MemDisk)| {
            let copy = stopped.fork();
            end(&copy);
            states.push((format!("{how} after {point} operations"), copy));
        };
        keep("killed", &MemDisk::kill);
        keep("all unsynced writes lost", &MemDisk::crash_hard);
        (0..2).for_each(|seed| keep("some unsynced writes lost", &|disk| disk.crash(point * 2 + seed)));
    }
    states
}

/// The member starts, and its log keeps an entry.
fn check(disk: &MemDisk) -> Result<(), Fault> {
    let mut wal = start(disk)?;
    let entries = vec![entry(1, 1, 10)];
    wal.append(wal.next_lsn(), &[(GROUP, vec![Record::Append(entries.clone().into())])])?;
    wal.sync().map(drop)?;
    drop(wal);
    disk.crash_hard();
    let (mut wal, log) = Wal::open(Arc::new(disk.clone()), IDENTITY, WalOptions { may_create: false, ..SMALL })?;
    assert_eq!(log.group(&mut wal, GROUP, Mark::default())?.entries, entries);
    Ok(())
}

#[test]
fn a_first_start_survives_a_crash_at_every_point() {
    let once = interrupted(&MemDisk::new(1));
    assert!(once.len() > 40, "only {} states", once.len());
    for (first, disk) in once {
        assert_eq!(check(&disk.fork()), Ok(()), "{first}");
        for (second, disk) in interrupted(&disk) {
            assert_eq!(check(&disk), Ok(()), "{first}, then {second}");
        }
    }
}
