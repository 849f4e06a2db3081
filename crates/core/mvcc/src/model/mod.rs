//! The data model: commands, outcomes and rejects, with their validation and encoding.
//!
//! Invariant: nothing here reads or writes a store.
//!
//! - `command`: the commands, and which of them a standby or a fenced cluster refuses.
//! - `validate`: the checks that need no store. They run before a proposal with the configurable limits, and again
//!   without those when the log is applied, so changing a fixed limit needs a new cluster version.
//! - `nospace_admission`: which commands the `NOSPACE` alarm rejects. `response_budget`: the size limit of a response.
//! - `limit`: an operator's rate limits and quotas. `journal`: the command that records cluster events.
//! - `replication`: the history ID, the reports of backups and standbys, and the fence.
//!
//! A new command needs a variant in `command`, its cluster version in `Command::since` and, if it only changes a
//! setting, a place in the pattern `cluster_setting!`. Its encoding goes into `command_codec` and
//! `docs/formats/mvcc.md`, its result into `outcome` and `outcome_codec`, and its effect into `apply::machine`.

pub mod alarm;
pub mod auth;
pub mod command;
pub(crate) mod command_codec;
pub mod commit_record;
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
