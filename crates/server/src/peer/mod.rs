//! The peer transport: framed, checksummed messages over TCP, with one connection per direction.
//!
//! Invariant: the node thread never waits for a peer. A message that does not fit in the peer's bounded queue is
//! dropped, and the protocol retransmits it. Malformed input closes only the connection that it arrived on.

pub(crate) mod call;
pub(crate) mod context;
pub(crate) mod enrolment;
pub(crate) mod frame;
pub(crate) mod hello;
pub(crate) mod inbox;
pub(crate) mod introduction;
pub(crate) mod join;
pub(crate) mod link_meter;
mod outgoing;
pub(crate) mod remote;
mod renewal;
pub(crate) mod socket;
mod support_window;
pub(crate) mod survey;
pub(crate) mod transport;
mod vetting;
