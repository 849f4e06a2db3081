//! Connections with the other members: framed, checksummed messages over TCP, one connection per direction.
//!
//! Invariant: the node thread never waits for a peer. What does not fit a peer's bounded queue is dropped; the protocol
//! repeats it. Any malformed byte ends the connection it came on, and nothing else.

pub(crate) mod call;
pub(crate) mod context;
pub(crate) mod frame;
pub(crate) mod hello;
pub(crate) mod inbox;
pub(crate) mod introduction;
pub(crate) mod join;
pub(crate) mod link_meter;
mod outgoing;
mod renewal;
mod socket;
pub(crate) mod transport;
mod vetting;
