//! The Rust client library, and the commands that share its locks and transactions.

mod commands;
mod commits;
mod defaults;
mod examples;
mod failover;
mod features;
mod history;
mod queue_control;
mod queues;
mod release_0_6;
mod security;
mod serializability;
mod services;
mod transactions;
mod workers;
