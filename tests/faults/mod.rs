//! Crashes, network faults and failing disks.

mod chaos;
mod consensus;
mod crash;
mod damage;
mod disk;
mod full_disks;
mod links;
mod regressions;
