//! State that several threads read, each piece behind a lock of its own; and helpers that several modules use: [`port`]
//! (TLS or plain text on a listener), [`peer_url`] and [`mailbox`] (matches responses with requests).
//!
//! - `quota`, `disk_space`: whether this member has space for a write.
//! - `key_waits`: wakes the locks, elections and jobs that wait for a key.
//! - `fair_queue`, `requester`: let clients take turns.
//! - `accounts`, `hot_prefixes`: the recent load of each client, and the busiest prefixes.

pub mod accounts;
pub mod call_timing;
pub mod certificates;
pub mod clients;
pub mod damage;
pub mod deliveries;
pub mod disk_space;
pub mod failure;
pub mod fair_queue;
pub mod feed;
pub mod hot_prefixes;
pub mod key_waits;
pub mod leadership;
pub mod listening;
pub mod locator;
pub mod mailbox;
pub mod member_list;
pub mod node_status;
pub mod peer_url;
pub mod port;
pub mod quota;
pub mod readiness;
pub mod requester;
pub mod settings;
pub(crate) mod sliding;
pub mod topology;
