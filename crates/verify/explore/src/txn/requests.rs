//! The keys of the model, and the requests of its clients.
//!
//! Invariant: each partition has two keys, and a lease of its own.

use std::collections::BTreeMap;

use base::{GroupId, LeaseId, Prng, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{Part, split};
use mvcc::{
    Command, Compare, CompareResult, CompareTarget, DeleteRange, LeaseInstance, LeaseStep, Op, Put, RangeRequest, Span,
    Txn,
};

pub(super) const GROUPS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];
/// At the start, the first key of each partition exists, with the value `0` and the partition's lease.
pub(super) const KEYS: [[&str; 2]; 3] = [["a", "b"], ["c", "d"], ["e", "f"]];
/// The revision at the start.
pub(super) const START: Revision = Revision(4);

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) command: Command,
    /// With only one, it starts as an ordinary write.
    pub(super) parts: BTreeMap<GroupId, Part>,
    /// Set if an earlier release has begun it, with locks. Such requests come first.
    pub(super) old: Option<Old>,
}

/// How far a transaction with locks has come at the start.
#[derive(Clone, Debug)]
pub(super) struct Old {
    /// The participants that have prepared in this order, unless another transaction had their locks.
    pub(super) prepared: Vec<GroupId>,
    pub(super) coordinator: OldCoordinator,
    /// The only acceptor, if the protocol does not choose them. For a batch, that may be a group without a part.
    pub(super) decider: Option<GroupId>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum OldCoordinator {
    /// It has no votes yet.
    Running,
    /// If all participants have prepared, this many of its further entries are applied: first one in each acceptor,
    /// then one in each participant.
    Gone { later_entries: usize },
}

impl Request {
    pub(super) fn new(command: Command) -> Self {
        let groups_of = |span: &Span, _| {
            let has_key = |group: &GroupId| KEYS[index_of(*group)].iter().any(|key| span.contains(key.as_bytes()));
            GROUPS.into_iter().filter(has_key).collect()
        };
        Self { parts: split(&command, &groups_of), command, old: None }
    }

    /// Ends the leases of these partitions.
    pub(super) fn end(groups: &[GroupId]) -> Self {
        let parts = groups.iter().map(|group| (*group, Part::ending(vec![copy_in(*group)]))).collect();
        let command = Command::LeaseStep(LeaseStep::End(groups.iter().copied().map(copy_in).collect()));
        Self { command, parts, old: None }
    }

    pub(super) const fn is_end(&self) -> bool {
        matches!(self.command, Command::LeaseStep(_))
    }
}

pub(super) const fn index_of(group: GroupId) -> usize {
    group.0 as usize - 1
}

pub(super) const fn copy_in(group: GroupId) -> LeaseInstance {
    LeaseInstance { id: LeaseId(group.0 as i64), instance: group.0 }
}

pub(super) fn put(key: &'static str, value: &'static str) -> Put {
    Put { key: key.into(), value: value.into(), ..Put::default() }
}

/// A put with the lease of the key's partition.
pub(super) fn attach(key: &'static str, value: &'static str) -> Put {
    let partition = KEYS.iter().position(|keys| keys.contains(&key)).expect("a key of the model");
    Put { lease: copy_in(GROUPS[partition]).id, ..put(key, value) }
}

/// Draws requests with every kind of compare and operation.
pub(super) struct Generator<'a> {
    pub(super) random: &'a mut Prng,
    /// The number of keys in use.
    pub(super) keys: usize,
    /// Whether the request is a transaction with locks.
    pub(super) is_old: bool,
}

impl Generator<'_> {
    pub(super) fn request(&mut self) -> Request {
        loop {
            let request = match self.random.below(16) {
                0 => Request::end(self.pick(&[&GROUPS[..1], &GROUPS[1..2], &GROUPS[..2]])),
                1 | 2 => Request::new(Command::Put(self.put())),
                3 => Request::new(Command::DeleteRange(self.delete())),
                _ => Request::new(Command::Txn(self.txn(2))),
            };
            if request.command.validate(&mvcc::Limits::default()).is_ok() && (!self.is_old || request.parts.len() > 1) {
                return Request { old: self.is_old.then(|| self.old(&request)), ..request };
            }
        }
    }

    fn old(&mut self, request: &Request) -> Old {
        let mut prepared: Vec<_> = request.parts.keys().copied().filter(|_| !self.one_in(4)).collect();
        if self.one_in(2) {
            prepared.reverse();
        }
        let gone = OldCoordinator::Gone { later_entries: self.pick(&[0, 1, 2, 3, 4]) };
        Old { prepared, coordinator: self.pick(&[OldCoordinator::Running, gone]), decider: None }
    }

    fn txn(&mut self, depth: u8) -> Txn {
        let compares = (0..self.pick(&[0, 0, 1, 1, 1, 2])).map(|_| self.compare()).collect();
        let success = (0..self.pick(&[1, 2, 2, 3])).map(|_| self.op(depth)).collect();
        let failure = (0..self.pick(&[0, 0, 1, 2])).map(|_| self.op(depth)).collect();
        Txn { compares, success, failure }
    }

    fn compare(&mut self) -> Compare {
        let (key, range_end) = self.span();
        let target = match self.random.below(5) {
            0 => CompareTarget::Value(self.value().into()),
            1 => CompareTarget::Version(self.pick(&[0, 1, 2, 3])),
            2 => CompareTarget::CreateRevision(self.revision()),
            3 => CompareTarget::ModRevision(self.revision()),
            _ => CompareTarget::Lease(LeaseId(self.pick(&[0, 1, 2]))),
        };
        let results = [CompareResult::Equal, CompareResult::NotEqual, CompareResult::Less, CompareResult::Greater];
        Compare { key, range_end, result: self.pick(&results), target }
    }

    fn op(&mut self, depth: u8) -> Op {
        match self.random.below(12) {
            0 if depth > 0 => Op::Txn(self.txn(depth - 1)),
            1 | 2 => Op::DeleteRange(self.delete()),
            3..6 => Op::Range(self.range()),
            _ => Op::Put(self.put()),
        }
    }

    fn put(&mut self) -> Put {
        let key = self.key();
        let chosen = match self.random.below(12) {
            0 => Put { ignore_value: true, ..put(key, "") },
            1 => Put { ignore_lease: true, ..put(key, self.value()) },
            2..5 => attach(key, self.value()),
            _ => put(key, self.value()),
        };
        Put { prev_kv: self.one_in(3), ..chosen }
    }

    fn delete(&mut self) -> DeleteRange {
        let (key, range_end) = self.span();
        DeleteRange { key, range_end, prev_kv: self.one_in(2) }
    }

    fn range(&mut self) -> RangeRequest {
        let (key, range_end) = self.span();
        let revision = if self.one_in(4) { self.revision() } else { Revision(0) };
        RangeRequest {
            key,
            range_end,
            // With locks, a revision between those of the prepares is in the future of only some participants.
            revision: if self.is_old { revision.min(START) } else { revision },
            limit: self.pick(&[0, 0, 1]),
            keys_only: self.one_in(6),
            count_only: self.one_in(6),
            ..RangeRequest::default()
        }
    }

    fn span(&mut self) -> (Bytes, Bytes) {
        let key = self.key();
        let end = match self.random.below(12) {
            0 => vec![0],
            length @ 1..4 => vec![key.as_bytes()[0] + length as u8],
            _ => Vec::new(),
        };
        (key.into(), end.into())
    }

    fn key(&mut self) -> &'static str {
        self.pick(&["a", "c", "b", "e", "d", "f"][..self.keys])
    }

    fn value(&mut self) -> &'static str {
        self.pick(&["0", "1", "2"])
    }

    fn revision(&mut self) -> Revision {
        Revision(self.pick(&[0, 2, 3, 5, 6, 7, 8, 10, 12]))
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    fn pick<T: Copy>(&mut self, options: &[T]) -> T {
        options[self.random.below(options.len() as u64) as usize]
    }
}
