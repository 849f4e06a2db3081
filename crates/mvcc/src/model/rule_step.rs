//! The command that adds a partition rule or decides its outcome, and its encoding.
//!
//! Invariant: applying a step twice has the same effect as applying it once. `metadata::partition_rules` applies it.

use base::codec::{put_bytes, put_varint, put_varint_signed};
use base::{DecodeError, Reader, Revision};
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

impl RuleStep {
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Add { number, prefix, text } => {
                out.push(1);
                put_varint(out, u64::from(*number));
                put_bytes(out, prefix);
                put_bytes(out, text);
            }
            Self::Decide { number, since } => {
                out.push(2);
                put_varint(out, u64::from(*number));
                put_varint_signed(out, since.map_or(0, |since| since.0));
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let step = reader.u8("step of a rule")?;
        let number = read_rule_count(reader)?;
        Ok(match step {
            1 => Self::Add { number, prefix: reader.bytes("prefix of a rule")?, text: reader.bytes("rule")? },
            2 => {
                let since = reader.varint_signed("revision of a rule")?;
                Self::Decide { number, since: (since != 0).then_some(Revision(since)) }
            }
            _ => return Err(reader.error("step of a rule")),
        })
    }
}

/// A number of rules.
pub(crate) fn read_rule_count(reader: &mut Reader) -> Result<u32, DecodeError> {
    let number = reader.varint("number of rules")?;
    u32::try_from(number).map_err(|_| reader.error("number of rules"))
}
