//! Crashes, network faults and failing disks.

mod bad_disks;
mod chaos;
mod consensus;
mod crash;
mod damage;
mod disk;
mod every_block;
mod forks;
mod full_disks;
mod last_copies;
mod links;
mod lost_entries;
mod names;
mod needed_copies;
mod overtaking;
mod regressions;
mod remembered_addresses;
