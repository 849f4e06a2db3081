//! The peer transport: framed, checksummed messages over TCP, with one connection per direction.
//!
//! Invariant: the node thread never waits for a peer. A message that does not fit in the peer's bounded queue is
//! dropped, and the protocol retransmits it. Malformed input closes only the connection that it arrived on.
//!
//! - `transport`: opens and serves the connections for messages. `outgoing`: the queue for one peer.
//! - `remote`: the HTTP/2 connection for calls between members.
//! - `vetting`: who may connect. `referral`: introduces members that were added while a peer was down.
//! - `support_window`: which releases may be peers.
//! - `preflight`, `enrolment`, `join`, `survey`: the calls of a node that has no data yet.
//! - `protection`: compares a node's default listeners with those of a member.
//! - `seed`: transfers the snapshot from which a new cluster is restored.

pub mod call;
mod call_handshake;
pub(crate) mod context;
pub mod enrolment;
pub(crate) mod frame;
#[cfg(test)]
mod fuzz_tests;
pub(crate) mod hello;
pub(crate) mod inbox;
pub(crate) mod introduction;
pub mod join;
pub(crate) mod link_meter;
pub mod lookups;
mod outgoing;
pub mod preflight;
pub mod protection;
mod referral;
pub mod remote;
mod renewal;
pub mod seed;
mod send_queue;
pub mod socket;
mod support_window;
pub mod survey;
pub(crate) mod transport;
mod vetting;
