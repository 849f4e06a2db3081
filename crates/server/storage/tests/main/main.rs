//! Tests of the crate's public interface. One binary, so that it links once.

mod engine_basic;
mod engine_blobs;
#[cfg(target_os = "linux")]
mod engine_cost;
mod engine_damage;
mod engine_full;
mod engine_groups;
mod engine_growth;
mod engine_model;
mod engine_omitted;
mod engine_probes;
mod engine_reclaim;
mod engine_salvage;
mod engine_stress;
mod file_failures;
mod first_start;
mod layout;
mod power_loss;
mod snapshot;
mod wal_basic;
