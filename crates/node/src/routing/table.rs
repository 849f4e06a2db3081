//! Where keys lie, as far as this member knows: by the rules that the cluster was founded with, and by those added
//! since.
//!
//! Invariant: no key of a prefix existed when a rule for it came into force, so a read of the state from before may
//! look in every partition, and one from then on follows the rule.

use base::{Fault, Revision};
use bytes::Bytes;
use mvcc::rules::meets;
use mvcc::{AddedRules, RuleFate, Span};
use placement::{PartitionMap, Reach, Rule};

/// Maps keys to partitions.
#[derive(Clone, Debug)]
pub struct Routing {
    map: PartitionMap,
    known: u32,
    /// Prefixes with a rule that was added, and since when it is in force.
    since: Vec<(Bytes, Revision)>,
}

impl Routing {
    /// The rules that a cluster was founded with, and those that were added.
    ///
    /// # Errors
    /// An added rule is none, or contradicts the others.
    pub fn new(founded: &PartitionMap, added: &AddedRules) -> Result<Self, Fault> {
        let (mut rules, mut since) = (Vec::new(), Vec::new());
        for added in added.all() {
            if let RuleFate::InForce(revision) = added.fate {
                let text = String::from_utf8_lossy(&added.text);
                rules.push(text.parse::<Rule>().map_err(|error| damaged(&error))?);
                since.push((added.prefix.clone(), revision));
            }
        }
        let map = founded.with_added(rules).map_err(|error| damaged(&error))?;
        let undecided = u32::from(added.proposed().is_some());
        Ok(Self { map, known: added.count() - undecided, since })
    }

    /// The partitions and all rules in force.
    pub const fn map(&self) -> &PartitionMap {
        &self.map
    }

    /// How many added rules are decided.
    pub const fn known(&self) -> u32 {
        self.known
    }

    /// The partitions that may hold keys from `key` on and below `range_end`, as etcd names ranges, in the state at
    /// `revision`; 0 is the latest.
    pub fn reach(&self, key: &[u8], range_end: &[u8], revision: Revision) -> Reach {
        // The usual case needs no copy of the keys.
        if revision.0 <= 0 || self.since.iter().all(|(_, since)| revision >= *since) {
            return self.map.partitions_of(key, range_end);
        }
        self.reach_of(&Span::new(&Bytes::copy_from_slice(key), &Bytes::copy_from_slice(range_end)), revision)
    }

    /// The same for a span.
    pub fn reach_of(&self, span: &Span, revision: Revision) -> Reach {
        let is_older = |since: Revision| revision.0 > 0 && revision < since;
        if self.since.iter().any(|(prefix, since)| is_older(*since) && meets(prefix, span)) {
            return Reach::All;
        }
        match span {
            Span::Key(key) => self.map.partitions_of(key, b""),
            Span::Range(from, to) => self.map.partitions_of(from, to),
            Span::From(from) => self.map.partitions_of(from, &[0]),
        }
    }
}

fn damaged(error: &dyn std::error::Error) -> Fault {
    Fault::Corrupt { place: "added rules for partitions".to_owned(), detail: error.to_string() }
}
