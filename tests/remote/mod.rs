//! Requests through members that lack the replicas.

mod inspection;
mod moves;
mod procedures;
mod reads;
mod snapshots;
mod waits;
mod watches;
mod writes;
