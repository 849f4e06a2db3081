//! A batch has the same effects and responses as its requests, run one after another in a single store.

use std::collections::BTreeMap;

use base::planted::{Defect, plant};
use base::{ClusterVersion, GroupId, LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{Part, build_response, decide, split};
use mvcc::legacy::batch::{BatchPart, replay};
use mvcc::{Command, Compare, DeleteRange, LeaseInstance, LeaseStep, Op, Put, RangeRequest, Span, Txn, txn_records};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};
use txn::{CommitProtocol, Entry, Footprint, Prepare, TxnId, Vote};

use super::locking::LOCKING;
use crate::generate;
use crate::multi_partition_reads::World;
use crate::store::{get, put_leased, put_of, span, success};

impl World {
    fn parts_of(&self, txn: &Txn) -> BTreeMap<GroupId, Part> {
        split(&Command::Txn(txn.clone()), &|span, _| {
            let (Span::Key(key) | Span::Range(key, _) | Span::From(key)) = span;
            vec![GroupId(self.place(key) as u64 + 1)]
        })
    }

    fn prepare_batch(&mut self, requests: &[Txn]) -> (txn::Txn, Vec<Vote>) {
        let (size, mut groups) = (requests.len() as u8, BTreeMap::<_, Vec<_>>::new());
        for (slot, request) in (0..).zip(requests) {
            self.parts_of(request)
                .iter()
                .for_each(|(id, part)| groups.entry(*id).or_default().push((slot, part.encode())));
        }
        let id = TxnId { node: NodeId(1), number: self.revision as u64 };
        let txn = txn::Txn::new(id, Revision(1), groups.keys().copied(), CommitProtocol::Parallel, &[]).unwrap();
        let mut votes = Vec::new();
        for (group, requests) in groups {
            let operations = BatchPart { size, is_padded: false, requests }.encode();
            let prepare = Prepare {
                txn: txn.clone(),
                footprint: Footprint::default(),
                operations,
                isolation: txn::Isolation::Locking,
            };
            self.revision += 1;
            let store = &mut self.parts[group.0 as usize - 1];
            store.apply_at(self.revision, Command::Transaction(Entry::Prepare(prepare)));
            votes.push(txn_records(&*store.view()).unwrap().records.pop().unwrap().vote.unwrap());
        }
        (txn, votes)
    }

    /// Commits a batch, and compares it with the single store. Returns which requests ran.
    fn batch(&mut self, requests: &[Txn]) -> Result<Vec<bool>, TestCaseError> {
        let (txn, votes) = self.prepare_batch(requests);
        let first = Revision(self.revision);
        let outcome = txn::Outcome::Committed { revision: first, branch: decide(votes.iter()).unwrap() };
        for group in txn.participants() {
            let finish = Command::Transaction(Entry::Finish(txn.clone(), outcome.clone()));
            self.parts[group.0 as usize - 1].apply(&finish);
        }
        let replayed = replay(votes.iter().map(|vote| &vote.evaluation), first).unwrap();
        for ((request, replayed), revision) in requests.iter().zip(&replayed).zip(first.0..) {
            let command = Command::Txn(if replayed.is_some() { request.clone() } else { Txn::default() });
            self.revision = revision;
            let expected = self.write_whole(revision, &command);
            if let Some(replayed) = replayed {
                prop_assert_eq!(build_response(&command, &replayed.evaluations, replayed.revision).unwrap(), expected);
            }
            self.check_pairs(revision)?;
        }
        Ok(replayed.iter().map(Option::is_some).collect())
    }
}

/// Restricts a random transaction to what a batch runs.
fn batchable(txn: Txn) -> Txn {
    let op = |op| match op {
        Op::Range(range) => Op::Range(RangeRequest { range_end: Bytes::new(), revision: Revision(0), ..range }),
        Op::Put(put) => {
            let lease = LeaseId(if put.lease.0 == 0 { 0 } else { 7 });
            Op::Put(Put { ignore_value: false, ignore_lease: false, lease, ..put })
        }
        Op::DeleteRange(delete) => Op::DeleteRange(DeleteRange { range_end: Bytes::new(), ..delete }),
        Op::Txn(nested) => Op::Txn(batchable(nested)),
        Op::Record(_) | Op::Empty => Op::Range(get("a")),
    };
    Txn {
        compares: txn.compares.into_iter().map(|compare| Compare { range_end: Bytes::new(), ..compare }).collect(),
        success: txn.success.into_iter().map(op).collect(),
        failure: txn.failure.into_iter().map(op).collect(),
    }
}

fn run_random_batches() -> Result<(), String> {
    let config = Config { cases: 300, failure_persistence: None, max_shrink_iters: 0, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let batches = prop::collection::vec(prop::collection::vec(generate::txn().prop_map(batchable), 0..16), 1..4);
    let result = runner.run(&(1u64..4, batches), |(partitions, batches)| {
        let mut world = World::at_version(partitions, LOCKING);
        world.apply_everywhere(&Command::LeaseStep(LeaseStep::Copy(vec![LeaseInstance {
            id: LeaseId(7),
            instance: 1,
        }])));
        for mut requests in batches {
            requests.retain(|txn| txn.validate(&mvcc::Limits::default()).is_ok() && !world.parts_of(txn).is_empty());
            requests.push(success(vec![Op::Put(put_of("a", "x"))]));
            prop_assert!(!world.batch(&requests)?.contains(&false), "a request was skipped");
        }
        Ok(())
    });
    result.map_err(|error| error.to_string())
}

#[test]
fn a_batch_equals_its_requests_in_sequence() {
    run_random_batches().unwrap();
}

#[test]
fn x26_a_replay_that_ignores_earlier_requests_is_found() {
    plant(Some(Defect::BatchIgnoresOwnWrites));
    let found = run_random_batches();
    plant(None);
    assert!(found.is_err());
}

#[test]
fn a_request_that_one_partition_cannot_run_is_skipped_in_all() {
    let mut world = World::at_version(2, LOCKING);
    let with = |op| success(vec![op, Op::Put(put_of("b", "1"))]);
    world.batch(&[with(Op::Put(put_of("a", &"v".repeat(20_000))))]).unwrap();
    let requests = [
        with(Op::Put(put_leased("c", 8))),
        with(Op::Range(get("a"))),
        with(Op::Range(span("c", "d"))),
        with(Op::Range(RangeRequest { keys_only: true, ..get("a") })),
    ];
    assert_eq!(world.batch(&requests).unwrap(), [false, false, false, true]);
}

#[test]
fn from_version_5_a_batch_skips_the_requests_that_would_replace_too_much() {
    for (version, fifth_runs) in [(ClusterVersion(4), true), (ClusterVersion::BOUNDED_BATCHES, false)] {
        let mut world = World::at_version(1, version);
        let put = |key, value: &str| success(vec![Op::Put(Put { prev_kv: false, ..put_of(key, value) })]);
        world.batch(&["a", "b", "c", "d", "e"].map(|key| put(key, &"v".repeat(1_000_000)))).unwrap();
        let delete = success(vec![Op::DeleteRange(DeleteRange { key: "a".into(), ..DeleteRange::default() })]);
        let requests = [delete, put("b", ""), put("c", ""), put("d", ""), put("e", ""), put("f", "")];
        assert_eq!(world.batch(&requests).unwrap(), [true, true, true, true, fifth_runs, true]);
    }
}

#[test]
fn batches_and_their_votes_have_these_bytes() {
    let part = BatchPart { size: 3, is_padded: false, requests: vec![(0, "p".into()), (2, "q".into())] };
    assert_eq!(part.encode().as_ref(), b"\x02\x03\0\x02\0\x01p\x02\x01q");
    let padded = BatchPart { is_padded: true, ..part.clone() }.encode();
    assert_eq!(padded.as_ref(), b"\x02\x03\x01\x02\0\x01p\x02\x01q");
    assert_eq!([&part.encode(), &padded].map(|bytes| BatchPart::padding_of(bytes)), [0, 2]);
    assert!(BatchPart::decode(BatchPart { size: 2, ..part.clone() }.encode()).is_err(), "slot 2 of 2");
    assert!((0..padded.len()).all(|cut| BatchPart::decode(padded.slice(..cut)).is_err()));
    assert_eq!(BatchPart::decode(padded), Ok(BatchPart { is_padded: true, ..part }));

    let mut world = World::at_version(1, LOCKING);
    let blind = |value| success(vec![Op::Put(Put { prev_kv: false, ..put_of("a", value) })]);
    world.batch(&[blind("old")]).unwrap();
    let (_, votes) = world.prepare_batch(&[success(vec![Op::Put(put_leased("c", 8))]), blind("new")]);
    let (vote, without_value) = (&votes[0].evaluation, world.parts_of(&blind(""))[&GroupId(1)].encode());
    let head = [2, 2, 2, 0, 0, 1, 1, without_value.len() as u8];
    assert_eq!(vote.as_ref(), [&head[..], &without_value, b"\x01\x01a\x04\x04\x02\0\0"].concat());
    assert_eq!(decide(votes.iter()).unwrap().as_ref(), b"\x02\0\x01\0");
    assert!((0..vote.len()).all(|cut| replay([&vote.slice(..cut)], Revision(3)).is_none()));
}
