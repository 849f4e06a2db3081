//! What the command-line tools share: their calls on the connections of `sinew_client`, the flags for those, the
//! error type [`Failure`], process-level helpers, and the [`assessment`] of a cluster's availability.
//!
//! Invariant: it depends on neither `node` nor `member`, so the tools compile in parallel with those.
//!
//! The flags are in `settings` (endpoints, timeouts), `security` (TLS) and `identity` (authentication). `client` makes
//! the calls, and `top` sums the statistics of members. `terminal` has the standard streams, which escape control
//! characters.

pub mod assessment;
pub mod client;
mod failure;
mod fan_out;
pub mod flags;
pub mod identity;
mod output;
pub mod private_files;
mod progress_bar;
pub mod prompt;
pub mod rlimit;
pub mod security;
mod settings;
pub mod signals;
pub mod terminal;
pub mod top;

pub use client::Client;
pub use failure::Failure;
pub use fan_out::for_each;
pub use follow::Follow;
pub use output::{Format, Style, abridged, describe_step, escaped, grouped, key_name};
pub use progress_bar::{begin_step, progress_bar, set_progress, step_bar};
pub use settings::{Globals, Settings};
pub use sinew_client::raw::{Session, follow, root_cause, server_error, transport};
