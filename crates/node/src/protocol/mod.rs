//! Events, effects and peer messages.

pub mod effect;
pub mod event;
pub(crate) mod oracle_message;
pub mod wire;
