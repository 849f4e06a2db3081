//! The layer that the library shares with Sinew's command-line tools. It exposes gRPC types, and may change in any
//! release.
//!
//! A [`Connector`] opens [`Session`]s, each with one endpoint. A [`Connection`] keeps one, replaces it when it fails,
//! and retries calls. Invariant: nothing here depends on the modules of the application interface.
//!
//! - `transport`: HTTP/2 settings and pings. `retry`, `failover`: which calls are repeated, and where.
//! - `spread`: moves a connection to its own choice of member. `fences`: their lists, and fences at etcd.
//! - `feature`: checks that a server honours an option. `server_error`: the only code that matches error texts.
//! - `watcher`: resumes the watches of tools. `follow`: a watch that knows up to which revision it is complete.
//! - `history`: notices a restored cluster.
//! - `lease`: renewals. `lock_queue`: locks and elections. `work_stream`: the workers of jobs.
//! - `txn`: an open transaction, which has a `snapshot` and `writes`. `scan`: the pages of a list.
//! - `records`: finds the outcome of a commit whose response was lost. `additions`: adds tasks to queues.
//! - `queues`: the operations on a queue that take several calls.

pub mod additions;
mod connector;
mod encoded;
mod errors;
mod failover;
mod feature;
pub mod fences;
pub mod follow;
pub mod history;
pub mod lease;
pub mod lock_queue;
pub mod queues;
pub mod records;
pub mod requests;
mod retry;
pub(crate) mod scan;
pub mod security;
pub mod server_error;
mod session;
mod snapshot;
mod spans;
mod spread;
mod token;
pub mod transport;
pub mod txn;
pub mod watcher;
mod work_outbox;
pub mod work_stream;
mod writes;

pub use connector::{Config, Connector};
pub use encoded::{Boxed, RECEIVE_BYTES_DEFAULT, unary};
pub use errors::{AttemptError, CallError, describe, root_cause};
pub use failover::Failover;
pub use feature::Feature;
pub use retry::{Call, Connection, Kind, RETRY_BACKOFF};
pub use session::{Session, WatchStream, require_leader};
pub use token::Identity;
use token::Token;
