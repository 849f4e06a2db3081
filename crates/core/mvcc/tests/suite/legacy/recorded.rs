//! One log with every kind of old entry, and the checksums of its results at each frozen cluster version. A changed
//! checksum means that this release would diverge from the one that wrote the log.

use base::{ClusterVersion, LeaseId};
use bytes::Bytes;
use mvcc::cross_partition::{Part, decide};
use mvcc::legacy::batch::BatchPart;
use mvcc::{Command, LeaseInstance, LeaseStep, Op, Put, RuleStep, Txn};
use txn::{Entry, Footprint, Isolation, Outcome, Prepare};

use super::locking::{partition, prepare};
use crate::group::{Group, stamped};
use crate::store::{bytes, delete, get, never, put, put_leased, put_of, success};
use crate::transaction::{entry, finish, numbered, part_of, record_of};

/// A partition, and the checksum of its outcomes and rows after each entry.
struct Log {
    store: Group,
    checksum: u32,
}

impl Log {
    fn apply(&mut self, command: &Command) {
        let outcome = self.store.apply(command);
        self.checksum = mvcc::append_hash(self.checksum, &Bytes::new(), &outcome.encode());
        for (key, row) in self.store.engine.shared().rows() {
            self.checksum = mvcc::append_hash(self.checksum, &key, &row);
        }
    }

    fn prepare(&mut self, revision: i64, part: &Part) {
        self.apply(&prepare(revision, part).1);
    }

    fn prepare_batch(&mut self, revision: i64, requests: &[Command]) {
        let requests: Vec<_> = (0..).zip(requests.iter().map(|request| part_of(request).encode())).collect();
        let operations = BatchPart { size: requests.len() as u8, is_padded: true, requests }.encode();
        let (txn, footprint) = (numbered(revision), Footprint::default());
        let prepare = Prepare { txn, footprint, operations, isolation: Isolation::Locking };
        self.apply(&stamped(revision, entry(Entry::Prepare(prepare))));
    }

    fn finish(&mut self, prepared_at: i64) {
        let txn = numbered(prepared_at);
        let vote = record_of(&self.store, &txn).vote.unwrap();
        let commit = |branch| Outcome::Committed { revision: vote.revision, branch };
        self.apply(&finish(txn, decide([&vote].into_iter()).map_or(Outcome::Aborted, commit)));
    }
}

fn checksum(version: ClusterVersion) -> u32 {
    let mut log = Log { store: partition(version), checksum: 0 };
    let [first, second, third] = [1, 2, 3].map(|id| LeaseInstance { id: LeaseId(id), instance: id as u64 });
    log.apply(&Command::LeaseStep(LeaseStep::Copy(vec![first, second, third])));
    log.apply(&stamped(2, Command::Put(put_leased("a", 1))));
    log.apply(&stamped(3, Command::Put(put_leased("b", 2))));

    let both =
        Txn { compares: vec![never()], success: vec![Op::Put(put_of("c", "1"))], failure: vec![Op::Range(get("a"))] };
    log.prepare(10, &part_of(&Command::Txn(both)));
    log.apply(&stamped(11, Command::LeaseStep(LeaseStep::End(vec![first]))));
    log.finish(10);
    log.prepare(12, &Part::unauthorized());
    log.finish(12);

    let read = Command::Txn(success(vec![Op::Range(get("d"))]));
    log.prepare_batch(20, &[Command::Put(put_leased("d", 3)), read, Command::Put(put_leased("e", 9)), delete("d", "")]);
    log.apply(&Command::LeaseStep(LeaseStep::SealAll(vec![third])));
    log.finish(20);
    log.apply(&Command::LeaseStep(LeaseStep::SealAll(vec![second, third])));
    log.prepare(30, &Part::ending(vec![second, third]));
    log.finish(30);

    let keys = ["f", "g", "h", "i", "j"];
    for (revision, key) in (40..).zip(keys) {
        log.store.apply_at(revision, put(key, &"v".repeat(1_000_000)));
    }
    log.prepare_batch(50, &keys.map(|key| Command::Put(Put { prev_kv: false, ..put_of(key, "") })));
    log.finish(50);
    log.store.apply(&crate::store::compact(55));
    log.store.sweep(100);

    log.apply(&Command::Rule(RuleStep::Add { number: 1, prefix: bytes("r/"), text: bytes("r/=1") }));
    log.prepare(60, &part_of(&put("r/1", "")));
    log.prepare_batch(61, &[put("k", ""), put("r/2", "")]);
    log.finish(60);
    log.finish(61);
    log.checksum
}

#[test]
fn an_old_log_has_these_results() {
    assert_eq!(
        [2, 3, 4, 5, 6].map(|version| checksum(ClusterVersion(version))),
        [3_799_251_641, 2_414_861_484, 2_110_199_374, 4_065_857_733, 336_063_162]
    );
}
