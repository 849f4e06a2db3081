//! The rules of etcd's data model. Each module covers one part of the protocol, and each test one rule.

mod alarms;
mod auth;
pub(crate) mod commit_records;
mod counts;
mod groups;
mod history;
mod import;
mod large_deletes;
mod lease_copies;
mod leases;
mod members;
mod queue;
mod queue_waits;
mod reads;
mod refounding;
pub(crate) mod splits;
mod transactions;
mod writes;
