//! Partitions: their rules, leaders, splits, merges and loss.

mod automatic;
mod commands;
mod grow_requests;
mod grow_restart;
mod grow_watches;
mod lost;
mod one_store;
mod ordered;
mod rules;
mod spread_leaders;
