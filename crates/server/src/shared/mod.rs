//! State that several threads read, each piece behind a lock of its own; and helpers that several modules use: [`port`]
//! (TLS or plain text on a listener), [`peer_url`] and [`mailbox`] (matches responses with requests).

pub(crate) mod call_timing;
pub(crate) mod certificates;
pub(crate) mod clients;
pub(crate) mod disk_space;
pub(crate) mod failure;
pub(crate) mod feed;
pub(crate) mod hot_prefixes;
pub(crate) mod key_waits;
pub(crate) mod leadership;
pub(crate) mod listening;
pub(crate) mod locator;
pub(crate) mod mailbox;
pub(crate) mod member_list;
pub(crate) mod node_status;
pub(crate) mod peer_url;
pub(crate) mod port;
pub(crate) mod quota;
pub(crate) mod readiness;
mod sliding;
pub(crate) mod topology;
