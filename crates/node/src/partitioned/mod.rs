//! The parts of a node with several partitions.

mod colocation;
pub(crate) mod lease_copies;
pub(crate) mod oracle_driver;
pub(crate) mod quiescence;
pub(crate) mod transactions;
