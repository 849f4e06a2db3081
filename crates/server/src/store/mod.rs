//! The stores of this member's groups.

pub(crate) mod stores;
