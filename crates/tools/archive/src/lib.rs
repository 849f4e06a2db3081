//! An archive of continuous backups: snapshots and segments of changes, in a bucket or a directory.
//!
//! `location` names an archive, and `objects` reads and writes it. `segment` is the format of changes, and `catalog`
//! that of names. `survey` finds what can be restored, and `plan` how. `docs/formats/archive.md` has the format.
//! `writer` decides which cluster may continue an archive, `retention` what expires, and `clocks` which time counts.
//! `ages` keeps a jump of all clocks from shortening the retention.
//!
//! Invariant: the objects are the only state. Each is complete when it becomes visible, and is never changed.

mod ages;
mod bucket;
mod catalog;
mod clocks;
mod directory;
mod error;
mod location;
mod objects;
mod plan;
mod retention;
#[cfg(test)]
mod retention_tests;
mod segment;
mod settings;
mod survey;
pub mod time;
mod upload;
mod writer;

pub use ages::Ages;
pub use catalog::{Catalog, SnapshotName};
pub use clocks::Clocks;
pub use error::{Damage, Error};
pub use location::Location;
pub use objects::Archive;
pub use plan::{Plan, Target};
pub use retention::{Hold, Policy, is_implausible};
pub use segment::{Encoded, Gap, Mark, Segment, Stored, witness_of};
pub use settings::{Partitions, SavedLimit, Settings};
pub use survey::{End, Range, Run, Survey};
pub use writer::{Admission, Adopt, Difference, Observation, Witness, Writer};
