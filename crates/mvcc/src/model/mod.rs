//! The data model: commands, outcomes and rejects, with their validation and encoding.
//!
//! Invariant: nothing here reads or writes a store.

pub mod alarm;
pub mod auth;
pub mod command;
pub(crate) mod command_codec;
pub mod import;
pub mod journal;
pub mod limit;
pub mod member;
mod nospace_admission;
pub mod outcome;
mod outcome_codec;
pub mod reject;
pub mod replication;
pub(crate) mod response_budget;
pub mod rule_step;
pub mod span;
pub mod split;
pub mod validate;
