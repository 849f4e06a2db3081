//! TLS for every socket of Sinew: loads, validates and reloads the files that the flags name.
//!
//! | file | what it does |
//! |---|---|
//! | [`settings`] | what is to be served, and whom to trust: what flags say, checked |
//! | [`files`] | certificates, keys and revocation lists, read from PEM files |
//! | [`certificate`] | the names and validity period of a certificate |
//! | [`normalize`] | rewrites certificates that etcd accepts into the profile that `webpki` parses |
//! | [`chain`] | verifies that a chain leads to a trusted authority |
//! | [`flaw`] | reasons to refuse a certificate for which `rustls` has no error |
//! | [`rules`] | checks beyond a valid chain: revocation, allowed names |
//! | [`verify`] | verifies the chain, then the rules; remembers refused certificates |
//! | [`messages`] | error messages for failed handshakes that say what to do |
//! | [`reload`] | the current certificates, read again when the files change |
//! | [`socket`] | a TCP connection with or without TLS |
//! | [`issue`] | makes an authority and certificates: `sinew cert`, `--auto-tls`, tests |
//!
//! Invariant: a connection that this crate hands out was verified as its settings say. There is one way to build a
//! `rustls` configuration, for all ports and all clients.

pub mod certificate;
mod chain;
pub mod files;
mod flaw;
pub mod issue;
pub mod messages;
mod normalize;
pub mod reload;
pub mod rules;
pub mod settings;
pub mod socket;
mod verify;

pub use certificate::Facts;
pub use reload::{Kept, Refreshed, Tls};
pub use settings::{Allowed, Certificate, Pair, Settings, Suites};
pub use socket::Socket;
