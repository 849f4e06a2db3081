//! The command that adds a partition rule or decides its outcome, and its encoding.
//!
//! Invariant: applying a step twice has the same effect as applying it once. `metadata::partition_rules` applies it.

use base::{Revision, codec, put};
use bytes::Bytes;

/// A step in adding a partition rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleStep {
    /// Proposes a rule. Has no effect if its number is not the next one, or if the last rule is undecided.
    Add {
        /// Its number.
        number: u32,
        /// See [`AddedRule::prefix`](crate::AddedRule::prefix).
        prefix: Bytes,
        /// See [`AddedRule::text`](crate::AddedRule::text).
        text: Bytes,
    },
    /// Decides a rule. Has no effect if the rule is already decided.
    Decide {
        /// Its number.
        number: u32,
        /// Since when it is in force; nothing if it is dropped.
        since: Option<Revision>,
    },
}

const DECIDE: u8 = 2;

codec!(enum RuleStep {
    1 => Add { number, prefix, text },
} put(out) {
    Self::Decide { number, since } => put!(out, DECIDE, number, since.unwrap_or(Revision(0))),
} read(reader) {
    DECIDE => Self::Decide {
        number: reader.read("number of a rule")?,
        since: Some(reader.read("revision of a rule")?).filter(|since| *since != Revision(0)),
    },
});
