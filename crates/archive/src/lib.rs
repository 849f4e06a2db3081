//! An archive of continuous backups: snapshots and segments of changes, in a bucket or a directory.
//!
//! `location` names an archive, and `objects` reads and writes it. `segment` is the format of changes, and `catalog`
//! that of names. `survey` finds what can be restored, and `plan` how. `docs/formats/archive.md` has the format.
//!
//! Invariant: the objects are the only state. Each is complete when it becomes visible, and is never changed.

mod catalog;
mod error;
mod location;
mod objects;
mod plan;
mod segment;
mod survey;
pub mod time;

pub use catalog::{Catalog, SnapshotName};
pub use error::{Damage, Error};
pub use location::Location;
pub use objects::Archive;
pub use plan::{Plan, Target};
pub use segment::{Encoded, Gap, Mark, Segment, Stored, witness_of};
pub use survey::{Range, Run, Survey};
