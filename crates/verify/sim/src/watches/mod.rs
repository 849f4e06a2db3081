//! Watches in the simulation: the hub of each node, and the clients that watch.

mod client;
mod local_feed;
mod local_hub;

pub use client::WatchRecord;
pub(crate) use client::{Action, WatchClients, WatchRequest};
pub(crate) use local_feed::LocalFeed;
pub(crate) use local_hub::{ClientStream, LocalHub};
