//! Black-box tests with real processes, real sockets and kill -9.
//!
//! The tests use only what a user has: the binary with its flags, ports, files and output. None calls into the server.
//! Scenarios are grouped by area, and share code only through `support`. `cargo test --test black_box backup::` runs
//! one area. That filter matches substrings, so the name of a scenario file must not end with that of another area.
//!
//! `SINEW_TEST_BINARY` selects another program to test, such as etcd: a scenario that the reference implementation
//! fails is wrong. `SINEW_TEST_FLAGS` adds flags to every member, such as `--partitions=4`. `SINEW_TEST_SEED` sets the
//! seed for random timing.

mod auth;
mod backup;
mod cli;
mod edge;
mod faults;
mod http;
mod jobs;
mod kv;
mod library;
mod members;
mod migration;
mod operations;
mod partitions;
mod queues;
mod remote;
mod repository;
mod support;
mod txn;
mod upgrade;
mod watch;
