//! A minimal store: a few one-byte keys, and requests that count the keys that they find.
//!
//! Invariant: a request puts its keys if the number of keys found in all partitions has the parity that it names, and
//! deletes them otherwise. A request that sees a wrong state therefore eventually has a different effect.

use std::collections::BTreeMap;

use ::txn::{Data, Footprint, Memory, Span, Vote};
use base::{Fault, GroupId, Revision};
use bytes::Bytes;

/// What a request does in one partition.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Part {
    /// Ranges of keys that it counts, without their ends.
    pub(super) reads: Vec<(u8, u8)>,
    /// Keys that it puts or deletes.
    pub(super) writes: Vec<u8>,
    /// What the number of found keys is to be modulo two.
    pub(super) is_odd: bool,
    /// Like a batch, it writes its keys again at this many further revisions.
    pub(super) repeats: u8,
}

impl Part {
    /// The spans of what is read.
    fn read_spans(&self) -> Vec<Span> {
        let span = |(from, to): &(u8, u8)| match to - from {
            1 => Span::Key(vec![*from].into()),
            _ => Span::Range(vec![*from].into(), Some(vec![*to].into())),
        };
        self.reads.iter().map(span).collect()
    }

    pub(super) fn footprint(&self) -> Footprint {
        let exclusive = self.writes.iter().map(|key| Span::Key(vec![*key].into())).collect();
        Footprint { shared: self.read_spans(), exclusive }
    }

    /// Every key that is read, whether it exists or not.
    pub(super) fn keys(&self) -> impl Iterator<Item = u8> {
        self.reads.iter().flat_map(|(from, to)| *from..*to)
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = vec![u8::from(self.is_odd) | self.repeats << 1, u8::try_from(self.reads.len()).expect("few")];
        out.extend(self.reads.iter().flat_map(|(from, to)| [*from, *to]));
        out.extend(&self.writes);
        out.into()
    }

    pub(super) fn decode(bytes: &Bytes) -> Self {
        let (reads, writes) = bytes[2..].split_at(2 * usize::from(bytes[1]));
        let reads = reads.chunks(2).map(|ends| (ends[0], ends[1])).collect();
        Self { reads, writes: writes.to_vec(), is_odd: bytes[0] & 1 == 1, repeats: bytes[0] >> 1 }
    }
}

/// A key was put or deleted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Version {
    pub(super) revision: i64,
    pub(super) is_put: bool,
}

/// What was found: whether an odd number is wanted, then the newest version of each key that has one.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Evaluation {
    is_odd: bool,
    pub(super) found: BTreeMap<u8, Version>,
}

impl Evaluation {
    fn encode(&self) -> Bytes {
        let mut out = vec![u8::from(self.is_odd)];
        for (key, version) in &self.found {
            out.extend([*key, u8::from(version.is_put)]);
            out.extend(u16::try_from(version.revision).expect("small").to_be_bytes());
        }
        out.into()
    }

    pub(super) fn decode(bytes: &Bytes) -> Self {
        let version = |row: &[u8]| {
            let revision = i64::from(u16::from_be_bytes([row[2], row[3]]));
            (row[0], Version { revision, is_put: row[1] == 1 })
        };
        Self { is_odd: bytes[0] == 1, found: bytes[1..].chunks(4).map(version).collect() }
    }
}

/// Chooses the branch from the votes of all partitions. An empty evaluation refuses the transaction.
pub(super) fn judge(votes: &BTreeMap<GroupId, Vote>) -> Option<Bytes> {
    if votes.values().any(|vote| vote.evaluation.is_empty()) {
        return None;
    }
    let evaluations: Vec<Evaluation> = votes.values().map(|vote| Evaluation::decode(&vote.evaluation)).collect();
    let count =
        evaluations.iter().flat_map(|evaluation| evaluation.found.values()).filter(|version| version.is_put).count();
    let holds = evaluations.iter().all(|evaluation| evaluation.is_odd == (count % 2 == 1));
    Some(vec![u8::from(holds)].into())
}

/// The state of a partition.
pub(super) type PartitionState = Memory<Keys>;

/// Its keys.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct Keys {
    /// The highest revision applied.
    pub(super) last: i64,
    pub(super) versions: BTreeMap<u8, Vec<Version>>,
    /// Whether it is being replaced by a split or a merge, and refuses all requests.
    pub(super) is_sealed: bool,
}

impl Keys {
    /// The newest version of a key below a revision.
    pub(super) fn below(&self, key: u8, revision: i64) -> Option<Version> {
        self.versions.get(&key)?.iter().rev().find(|version| version.revision < revision).copied()
    }

    /// A revision that was asked for has come into effect.
    pub(super) fn stamp(&mut self, revision: i64) -> Result<(), String> {
        if revision <= self.last {
            return Err(format!("O1: revision {revision} follows {}", self.last));
        }
        self.last = revision;
        Ok(())
    }
}

impl Data for Keys {
    fn evaluate(&self, operations: &Bytes) -> Result<Bytes, Fault> {
        let part = Part::decode(operations);
        let found = part.keys().filter_map(|key| Some((key, self.below(key, i64::MAX)?))).collect();
        Ok(if self.is_sealed { Bytes::new() } else { Evaluation { is_odd: part.is_odd, found }.encode() })
    }

    fn write(&mut self, operations: &Bytes, branch: &Bytes, revision: Revision) -> Result<(), Fault> {
        let part = Part::decode(operations);
        let block = revision.0..=revision.0 + i64::from(part.repeats);
        self.last = self.last.max(*block.end());
        for key in part.writes {
            let versions = self.versions.entry(key).or_default();
            if let Some(last) = versions.last().filter(|last| last.revision >= revision.0) {
                let detail = format!("O2: revision {revision} of key {key} follows {}", last.revision);
                return Err(Fault::corrupt("the store", detail));
            }
            versions.extend(block.clone().map(|revision| Version { revision, is_put: branch[0] == 1 }));
        }
        Ok(())
    }
}
