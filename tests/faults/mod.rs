//! Crashes, network faults and failing disks.

mod chaos;
mod consensus;
mod crash;
mod disk;
mod full_disks;
mod regressions;
