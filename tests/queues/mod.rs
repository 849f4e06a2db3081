//! Queues on real members.

mod attempts;
mod commands;
mod housekeeping;
mod owner;
mod service;
mod space;
mod survival;
mod workers;
