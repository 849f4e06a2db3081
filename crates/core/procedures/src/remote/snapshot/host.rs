//! What a snapshot needs of the member that saves it or serves its pages, beyond [`Member`].

use super::pins::Pins;
use crate::host::Member;

/// The member that saves one snapshot, or serves one call.
pub trait SnapshotHost: Member {
    /// The usual size of a page.
    fn page_bytes(&self) -> usize;

    /// The pins that all calls to this member share. While there are any, the host calls [`Pins::expire`] regularly.
    fn pins<T>(&self, with: impl FnOnce(&mut Pins) -> T) -> T;
}
