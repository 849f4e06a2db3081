//! Handlers of client requests.

pub(crate) mod forward;
mod leases;
pub(crate) mod writes;
