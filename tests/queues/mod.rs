//! Queues on real members.

mod commands;
mod housekeeping;
mod service;
mod survival;
mod workers;
