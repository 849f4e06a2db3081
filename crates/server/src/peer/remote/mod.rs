//! Connections for remote calls ([`node::remote`]): HTTP/2 on the peer port, with one stream per call.
//!
//! A member opens one to another member when it first calls that member. The node thread connects and exchanges the
//! hellos, with the checks of every peer connection, and then hands the socket to a client thread.
//!
//! Invariant: calls share no socket, queue or thread with consensus messages, so a large response cannot delay them.
//!
//! | file | contents |
//! |---|---|
//! | `handover` | passes sockets from the node thread to client threads |
//! | `stream` | the settings of HTTP/2, the checksum of a body, and the detection of a frozen peer |
//! | `outbound` | sends calls, and reports whether a failed call may have arrived |
//! | `inbound` | receives calls, and passes them to a [`Handler`] |

pub(crate) mod handover;
mod inbound;
mod outbound;
mod stream;

#[cfg(test)]
mod tests;

pub(crate) use inbound::{Handler, Listener};
pub(crate) use outbound::Connections;
