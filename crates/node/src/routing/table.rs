//! The routing table of a member: the cluster's initial partition rules, and the added ones that it has applied.
//!
//! Invariant: no key existed under a prefix when its rule took effect. A read at an earlier revision scans every
//! partition, and a read at a later one follows the rule.

use base::{Fault, GroupId, Revision};
use bytes::Bytes;
use mvcc::{AddedRules, RuleFate, Span, prefix_overlaps};
use placement::{PartitionId, PartitionMap, Reach, Rule};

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
    /// An added rule cannot be parsed, or conflicts with the others.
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

    /// The groups that replicate these partitions, in ascending order.
    pub fn groups(&self, reach: Reach) -> Vec<GroupId> {
        self.map.count().partitions().filter(|partition| reach.contains(*partition)).map(PartitionId::group).collect()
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

    /// Like [`Self::reach`], for a span.
    pub fn reach_of(&self, span: &Span, revision: Revision) -> Reach {
        let is_older = |since: Revision| revision.0 > 0 && revision < since;
        if self.since.iter().any(|(prefix, since)| is_older(*since) && prefix_overlaps(prefix, span)) {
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
