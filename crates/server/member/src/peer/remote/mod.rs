//! Call connections: HTTP/2 on the peer port. They carry all calls between members: those to holders
//! ([`procedures::remote`]), of which small ones share streams, and those of [gRPC methods](super::call).
//!
//! A member opens one to another member when it first calls that member. The node thread connects and performs the
//! handshake, with the checks of every peer connection, and then hands the socket to a client thread.
//!
//! Invariant: calls share no socket, queue or thread with consensus messages, so a large response cannot delay them.
//!
//! | file | contents |
//! |---|---|
//! | `handover` | passes sockets from the node thread to client threads |
//! | `stream` | the settings of HTTP/2, flow control, and the detection of a frozen peer |
//! | `record` | the encoding and the checksums of the bodies |
//! | `outbound` | opens connections, and assigns calls to streams |
//! | `caller_stream` | sends the calls of a stream, and reports whether a failed call may have arrived |
//! | `inbound` | accepts connections and streams |
//! | `holder_stream` | passes the calls of a stream to a `Handler`, and sends its replies |
//! | `budget` | bounds the memory of a holder |
//! | `method_stream` | sends and serves the call of a gRPC method |

mod budget;
mod caller_stream;
pub mod handover;
mod holder_stream;
mod inbound;
mod method_stream;
mod outbound;
mod record;
mod stream;

#[cfg(test)]
mod tests;

pub(crate) use holder_stream::Handler;
pub use inbound::Listener;
pub use outbound::Connections;
