//! Partition rules added to a running cluster. The host interprets them; the store only ensures that no write is routed
//! by an outdated set of rules.
//!
//! Invariant: rules are numbered from 1, identically in every store. A write carries the number of rules that its
//! sender knew ([`Command::encode_routed`](crate::Command::encode_routed)). If it touches the prefix of a later rule,
//! it is rejected with [`Reject::Moved`](crate::Reject::Moved) and has no effect.
//!
//! ```text
//! group 0           Add: proposed ───────────────────────────────► Decide: in force since a revision, or dropped
//! each partition           Add: rejects senders that do not know it
//! host                                                             checks that there is no key under the prefix
//! ```

use base::{Code, DecodeError, Fault, Reader, Revision, codec};
use bytes::Bytes;

use crate::model::auth::Need;
use crate::model::rule_step::RuleStep;
use crate::model::span::Span;
use crate::store::engine::View;
use crate::store::keys;

/// The status of a rule. Partitions are not notified of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuleFate {
    /// It is not yet known whether keys exist under its prefix.
    Proposed,
    /// It places the keys written after this revision.
    InForce(Revision),
    /// It never had effect.
    Dropped,
}

/// A rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddedRule {
    /// The prefix of the keys that it applies to.
    pub prefix: Bytes,
    /// The rule itself, which the host interprets.
    pub text: Bytes,
    /// Its status.
    pub fate: RuleFate,
}

/// The rules of a store.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct AddedRules(Vec<AddedRule>);

impl FromIterator<AddedRule> for AddedRules {
    fn from_iter<I: IntoIterator<Item = AddedRule>>(rules: I) -> Self {
        Self(rules.into_iter().collect())
    }
}

impl AddedRules {
    /// Loads the rules in `view`.
    ///
    /// # Errors
    /// The store is corrupt.
    pub fn load(view: &dyn View) -> Result<Self, Fault> {
        let Some(row) = view.get(keys::RULES)? else { return Ok(Self::default()) };
        let corrupt = |error: DecodeError| Fault::corrupt("row mrules", error.to_string());
        Self::decode(row).map_err(corrupt)
    }

    /// All of them, in the order of their numbers.
    #[must_use]
    pub fn all(&self) -> &[AddedRule] {
        &self.0
    }

    /// How many there are.
    #[must_use]
    pub fn count(&self) -> u32 {
        u32::try_from(self.0.len()).unwrap_or(u32::MAX)
    }

    /// The last one, if it is undecided.
    #[must_use]
    pub fn proposed(&self) -> Option<&AddedRule> {
        self.0.last().filter(|rule| rule.fate == RuleFate::Proposed)
    }

    /// Whether a sender that knew only the first `known` rules may have routed these keys to the wrong partition.
    pub(crate) fn have_moved(&self, known: u32, needs: &[Need]) -> bool {
        let newer = self.0.get(usize::try_from(known).unwrap_or(usize::MAX)..).unwrap_or_default();
        let touches = |rule: &AddedRule| {
            needs.iter().any(|need| if let Need::Keys(_, span) = need { meets(&rule.prefix, span) } else { false })
        };
        newer.iter().any(touches)
    }

    /// Applies a step and returns whether anything changed. Only in group 0 (`decides`) must a rule wait for the
    /// previous one to be decided.
    pub(crate) fn step(&mut self, step: &RuleStep, decides: bool) -> bool {
        match step {
            RuleStep::Add { number, prefix, text } => {
                let is_next = *number == self.count() + 1 && (!decides || self.proposed().is_none());
                if is_next {
                    self.0.push(AddedRule { prefix: prefix.clone(), text: text.clone(), fate: RuleFate::Proposed });
                }
                is_next
            }
            RuleStep::Decide { number, since } => {
                let is_last = *number == self.count() && self.proposed().is_some();
                if let Some(last) = self.0.last_mut().filter(|_| is_last) {
                    last.fate = since.map_or(RuleFate::Dropped, RuleFate::InForce);
                }
                is_last
            }
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        self.0.iter().for_each(|rule| rule.put(&mut out));
        out.into()
    }

    pub(crate) fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(row);
        let mut rules = Vec::new();
        while reader.remaining() > 0 {
            rules.push(reader.read("rule")?);
        }
        Ok(Self(rules))
    }
}

codec!(struct AddedRule { prefix, text, fate });
codec!(enum RuleFate {
    0 => Proposed,
    1 => Dropped,
    2 => InForce(since),
});

/// Whether a key of the span may begin with the prefix.
#[must_use]
pub fn meets(prefix: &[u8], span: &Span) -> bool {
    let reaches = |from: &Bytes| from.starts_with(prefix) || **from < *prefix;
    match span {
        Span::Key(key) => key.starts_with(prefix),
        Span::Range(from, end) => reaches(from) && **end > *prefix,
        Span::From(from) => reaches(from),
    }
}

#[cfg(test)]
#[path = "partition_rules_tests.rs"]
mod tests;
