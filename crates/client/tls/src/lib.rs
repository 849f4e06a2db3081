//! TLS for every socket of Sinew: loads, validates and reloads the files that the flags name.
//!
//! | file | what it does |
//! |---|---|
//! | [`settings`] | the validated flags: which certificate to present, and which to trust |
//! | [`files`] | certificates, keys and revocation lists, read from PEM files |
//! | [`certificate`] | the names and validity period of a certificate |
//! | `normalize` | rewrites certificates that etcd accepts into the profile that `webpki` parses |
//! | `chain` | verifies that a chain leads to a trusted authority |
//! | `rejection` | reasons to reject a certificate for which `rustls` has no error |
//! | [`rules`] | checks beyond a valid chain: revocation, allowed names |
//! | `verify` | verifies the chain, then the rules; remembers rejected certificates |
//! | [`messages`] | error messages for failed handshakes that say what to do |
//! | [`reload`] | the current certificates, read again when the files change |
//! | [`socket`] | a connection with or without TLS |
//! | [`Session`] | a connection with TLS, which ends when its certificate is revoked |
//! | [`Stream`] | the connection below TLS: TCP or a Unix socket |
//! | [`dial`] | opens TCP connections by name |
//! | [`UnixUrl`] | `unix://` and `unixs://` URLs, and the name that their certificates need |
//! | [`Coalesced`] | a stream that buffers small writes until it is flushed |
//! | [`issue`] | generates an authority and certificates: `sinew cert`, `--auto-tls`, tests |
//!
//! Invariant: every connection that this crate returns was verified according to its settings. All ports and clients
//! build their `rustls` configuration the same way.

pub mod certificate;
mod chain;
mod coalesced;
pub mod dial;
pub mod files;
pub mod issue;
pub mod messages;
mod normalize;
mod rejection;
pub mod reload;
pub mod rules;
mod session;
pub mod settings;
pub mod socket;
mod stream;
mod unix;
mod verify;

pub use certificate::CertificateInfo;
pub use coalesced::Coalesced;
pub use reload::{LoadedCertificate, Refreshed, Tls};
pub use session::Session;
pub use settings::{Allowed, Certificate, Pair, Settings, Suites};
pub use socket::Socket;
pub use stream::Stream;
pub use unix::UnixUrl;
