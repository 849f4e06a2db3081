//! Clusters whose members stopped at cluster version 5 with different logs open with any majority. README.md describes
//! the data, which determines the partitions, whatever `SINEW_TEST_FLAGS` specifies.
//!
//! No current member writes locking prepares, batches or seals of several leases, so only stored logs can show that
//! they are still replicated, applied and recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;

use api::etcdserverpb::{RangeRequest, TxnRequest, WatchCreateRequest};
use api::mvccpb::KeyValue;
use base::{ClusterVersion, GroupId, Index};
use kernel::{Entry, EntryKind};
use storage::disk::SyncMode;
use storage::wal::{Loaded, WalOptions};
use storage::{DataDir, OsDisk, Wal};

use crate::support::client::{Client, get_request, put_op, revision};
use crate::support::cluster::Cluster;
use crate::support::scenario::{eventually, run};
use crate::support::stored::{Writes, all_pairs, check_leases, compare, directory_of, prepare, texts};
use crate::support::versions::wait_for_format;
use crate::support::watch::{Stream, from, key, shorts};

/// A directory in each partition. A transaction sets the key with its name in all of them to that name.
const DIRECTORIES: [&str; 3] = ["a", "m", "z"];
const PARTITIONS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];
const LEASE: (i64, &[&str]) = (4, &["leased-a/1", "leased-b/1", "z/leased"]);
const STORED_VERSION: ClusterVersion = ClusterVersion(5);

/// An archive, and what may follow the writes in its file `history`.
struct Stored {
    archive: &'static str,
    /// Whether the revocation of the lease with the keys `ending` is open.
    is_revoking: bool,
}

const DIVERGED: Stored = Stored { archive: "0.6/diverged", is_revoking: false };
const LAGGING: Stored = Stored { archive: "0.6/lagging", is_revoking: false };
const LEASE_END: Stored = Stored { archive: "0.6/lease_end", is_revoking: true };
const HELD: Stored = Stored { archive: "0.6/held", is_revoking: false };

fn format(cluster: &Cluster, at: usize) -> Option<ClusterVersion> {
    DataDir::format_of(&cluster.nodes[at].data_dir).expect("a readable identity")
}

async fn pairs_at(client: &Client, revision: i64) -> Vec<KeyValue> {
    let all = RangeRequest { revision, range_end: "\0".into(), ..get_request("\0") };
    eventually("a range", || async { client.range(all.clone()).await.map_err(|status| status.to_string()) }).await.kvs
}

impl Stored {
    /// Opens the cluster without the member `absent`, which starts later.
    fn check(&self, absent: Option<usize>) {
        run(async {
            let mut cluster = prepare(self.archive, 3);
            let writes = Writes::read(&cluster);
            let present: Vec<usize> = (0..3).filter(|at| Some(*at) != absent).collect();
            for &at in &present {
                assert_eq!(format(&cluster, at), Some(STORED_VERSION));
                cluster.restart(at);
            }
            cluster.wait_ready().await;
            let client = cluster.client(present[0]);
            if self.is_revoking {
                wait_for_lease_end(&client, writes.last_revision()).await;
            }
            let recovered = all_pairs(&client).await;
            let committed = self.committed_names(&writes, &recovered);
            let open = fs::read_to_string(directory_of(&cluster).join("open")).expect("the open transactions");
            let expected = open.lines().filter(|name| must_commit(name, absent).unwrap_or(committed.contains(*name)));
            assert_eq!(committed, expected.map(str::to_owned).collect::<BTreeSet<_>>(), "without {absent:?}");

            let written = overwrite(&client, &open).await;
            assert!(written > writes.last_revision(), "revision {written}");
            if let Some(absent) = absent {
                for &at in &present {
                    all_pairs(&cluster.client(at)).await;
                    assert_eq!(format(&cluster, at), Some(ClusterVersion::BASELINE), "node {at}");
                }
                cluster.restart(absent);
                cluster.wait_ready().await;
            }
            wait_for_format(&cluster, ClusterVersion::LATEST).await;

            // Each member has all partitions, and reads its own replicas.
            let mut hashes = BTreeSet::new();
            for (at, client) in cluster.clients().iter().enumerate() {
                assert_eq!(compare(&pairs_at(client, written - 1).await, &recovered), Ok(()), "node {at}");
                let mut next = Some(writes.last_revision());
                while let Some(revision) = next {
                    let found = pairs_at(client, revision).await;
                    assert_eq!(compare(&found, &writes.pairs_at(revision)), Ok(()), "node {at} at {revision}");
                    next = writes.pairs_at(revision - 1).iter().map(|pair| pair.mod_revision).max();
                }
                let hash = || async { client.hash(written).await.map_err(|status| status.to_string()) };
                hashes.insert(eventually("a hash", hash).await.hash);
            }
            assert_eq!(hashes.len(), 1, "{hashes:?}");
            check_leases(&cluster, &[LEASE]).await;
        });
    }

    /// Checks that the pairs are the acknowledged ones and those of whole open transactions, and names the latter.
    fn committed_names(&self, writes: &Writes, recovered: &[KeyValue]) -> BTreeSet<String> {
        let last = writes.last_revision();
        let (earlier, later): (Vec<_>, Vec<_>) = recovered.iter().cloned().partition(|pair| pair.mod_revision <= last);
        let mut expected = writes.pairs_at(last);
        if self.is_revoking {
            expected.retain(|pair| !pair.key.ends_with(b"/ending"));
        }
        assert_eq!(compare(&earlier, &expected), Ok(()));

        let mut by_revision = BTreeMap::<i64, Vec<KeyValue>>::new();
        for pair in later {
            assert_eq!(pair.version, 1, "{pair:?} was written more than once");
            by_revision.entry(pair.mod_revision).or_default().push(pair);
        }
        let mut names = BTreeSet::new();
        for pairs in by_revision.values() {
            let found = texts(pairs);
            let name = found[0].1.clone();
            assert_eq!(found, DIRECTORIES.map(|directory| (format!("{directory}/{name}"), name.clone())));
            names.insert(name);
        }
        names
    }

    /// The stored entries of each member, by partition.
    fn logs(&self) -> Vec<[Vec<Entry>; 3]> {
        let cluster = prepare(self.archive, 3);
        let mut members = Vec::new();
        for node in &cluster.nodes {
            let identity = DataDir::identity_of(&node.data_dir).expect("a readable file").expect("an identity");
            let disk = Arc::new(OsDisk::new(&node.data_dir, SyncMode::UnsafeNoFsync));
            let (wal, _) = Wal::open(disk, identity.wal(), WalOptions::default()).expect("a log");
            let reader = wal.reader();
            let load = |group| {
                let end = reader.last(group).expect("a partition").next();
                match reader.load(group, Index(1), end, usize::MAX).expect("intact entries") {
                    Loaded::Entries(entries) => entries,
                    Loaded::Compacted(base) => panic!("the log begins after {base:?}"),
                }
            };
            members.push(PARTITIONS.map(load));
        }
        members
    }
}

/// Whether an open transaction commits; `None` if that depends on which member is elected.
fn must_commit(name: &str, absent: Option<usize>) -> Option<bool> {
    match name {
        // A later leader has replaced the prepares of the first, and the second has no decision.
        "open-old" | "open-two-phase" => Some(false),
        // Only `n1` has its last prepare.
        "open-half" => absent.map(|absent| absent != 1),
        // Every majority has all prepares of the batch.
        _ => Some(true),
    }
}

/// Writes all keys that the open operations have locked, in one transaction. Returns its revision.
async fn overwrite(client: &Client, open: &str) -> i64 {
    let mut success = Vec::new();
    for name in open.lines().chain(["left-open", "ending"]) {
        success.extend(DIRECTORIES.map(|directory| put_op(&format!("{directory}/{name}"), "new")));
    }
    let response = client.txn(TxnRequest { success, ..TxnRequest::default() }).await;
    revision(response.expect("the locks are released").header.as_ref())
}

/// Waits for the first writes after the revision `last`, which must delete the keys of the lease together.
async fn wait_for_lease_end(client: &Client, last: i64) {
    let mut stream = Stream::open(client).await;
    stream.created(from(last + 1, WatchCreateRequest { range_end: "\0".into(), ..key("\0") })).await;
    let events = stream.events(DIRECTORIES.len()).await;
    let at = events[0].kv.as_ref().expect("a pair").mod_revision;
    let mut found = shorts(&events);
    found.sort();
    assert_eq!(found, DIRECTORIES.map(|directory| format!("-{directory}/ending@{at}")));
}

/// The kind of a log entry. See `docs/formats/mvcc.md` and `docs/formats/txn.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The prepare of one locking transaction.
    Prepare,
    /// The prepare of a batch.
    Batch,
    Accept,
    Finish,
    SealAll,
}

impl Step {
    fn of(entry: &Entry) -> Option<Self> {
        fn after_varint(bytes: &[u8]) -> &[u8] {
            &bytes[1 + bytes.iter().position(|byte| *byte < 0x80).expect("a varint")..]
        }
        if entry.kind != EntryKind::Command {
            return None;
        }
        let mut command = &entry.payload[1..];
        // A revision or a number of rules may precede the command.
        while let [15 | 19, rest @ ..] = command {
            command = after_varint(rest);
        }
        match command {
            [16, 7, ..] => Some(Self::SealAll),
            [17, rest @ ..] => match after_varint(rest) {
                [1, 1, fields @ ..] => {
                    // The names of the transactions that were sent together differ in the letter after `batch-`.
                    let names: BTreeSet<_> = fields.windows(7).filter(|name| name.starts_with(b"batch-")).collect();
                    Some(if names.len() > 1 { Self::Batch } else { Self::Prepare })
                }
                [1, 2, ..] => Some(Self::Finish),
                [1, 5, ..] => Some(Self::Accept),
                _ => None,
            },
            _ => None,
        }
    }
}

fn steps(log: &[Entry]) -> Vec<Step> {
    log.iter().filter_map(Step::of).collect()
}

#[test]
fn the_stored_logs_are_as_described() {
    use Step::{Accept, Batch, Finish, Prepare, SealAll};
    let [diverged, lagging, lease_end, held] = [DIVERGED, LAGGING, LEASE_END, HELD].map(|stored| stored.logs());
    for partition in 0..PARTITIONS.len() {
        let [deposed, leader, follower] = [0, 1, 2].map(|at| &diverged[at][partition]);
        assert_eq!([steps(deposed).last(), steps(leader).last()], [Some(&Prepare); 2]);
        assert_ne!(deposed.last(), Some(&leader[deposed.len() - 1]));
        assert_eq!(steps(&leader[follower.len()..]), &[Prepare][..usize::from(partition == 2)]);

        let [leader, behind] = [0, 2].map(|at| &lagging[at][partition]);
        assert_eq!(steps(behind).last(), Some(&Prepare));
        let missing = steps(&leader[behind.len()..]);
        assert!([Prepare, Batch, SealAll, Finish].iter().all(|step| missing.contains(step)), "{missing:?}");

        for (at, logs) in lease_end.iter().enumerate() {
            let all = steps(&logs[partition]);
            let open = all.rsplit(|step| *step == Finish).next().expect("a last part");
            assert!(open.starts_with(&[SealAll, Prepare]), "{open:?}");
            assert_eq!(open.contains(&Accept), at == 0, "{open:?}");
        }

        let [leader, follower] = [0, 1].map(|at| steps(&held[at][partition]));
        assert!(leader.ends_with(&[Prepare, Prepare, Batch]), "{leader:?}");
        assert_eq!(leader, follower);
    }
}

#[test]
fn diverged_logs_open_with_the_deposed_leader_and_its_successor() {
    DIVERGED.check(Some(2));
}

#[test]
fn a_lagging_member_of_a_majority_applies_old_transactions() {
    LAGGING.check(Some(0));
}

#[test]
fn an_open_joint_end_deletes_the_keys_of_its_lease_together() {
    LEASE_END.check(Some(2));
}

#[test]
fn a_cluster_that_an_absent_member_held_back_opens_without_it() {
    HELD.check(Some(2));
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn diverged_logs_open_with_any_members() {
        for absent in [None, Some(0), Some(1)] {
            DIVERGED.check(absent);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_cluster_with_a_lagging_member_opens_with_any_members() {
        for absent in [None, Some(2)] {
            LAGGING.check(absent);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn an_open_joint_end_completes_with_any_members() {
        for absent in [None, Some(0)] {
            LEASE_END.check(absent);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn a_cluster_that_was_held_back_opens_with_any_members() {
        for absent in [None, Some(0), Some(1)] {
            HELD.check(absent);
        }
    }
}
