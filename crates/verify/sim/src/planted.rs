//! For each planted defect, the runs that must find it. Such a set of runs is called a hunt.
//!
//! Invariant: a hunt finds its defect within its number of seeds, whichever seeds are chosen; the README of the
//! crate has the rates.

use std::time::Duration;

use base::{Defect, GroupId, NodeId};
use kernel::Protocol;

use crate::config::{Config, Profile, Releases};
use crate::fault::{Fault, Weather};
use crate::plan::{Plan, PlannedFault, WARM_UP_US, plan};
use crate::workload::{Intent, PlannedOperation};

/// The faults that a hunt injects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Aim {
    /// The random faults of a profile.
    Profile(Profile),
    /// Old parts of one node's log are corrupted, and then the node restarts.
    CorruptLog,
    /// All disks stall at once. No node can replace the leader, which must detect the stall itself.
    StalledDisks,
    /// The disks fill up in turn, each time after a different number of pages.
    FullDisks,
    /// A node restarts with an empty disk after all peers have connected to it.
    WipedDisk,
    /// A node restarts with an old copy of its disk after all peers have seen its later data.
    OldCopy,
    /// Every message takes about as long as an election timeout, and many are lost.
    SlowNetwork,
    /// A lease ends while one of its partitions is silent, and all nodes restart before that one is back.
    StrandedLease,
    /// A node's messages are held while it copies a lease to the partitions, and arrive after the lease has ended.
    LateCopy,
    /// The partitions become silent one at a time, while the others continue.
    SilentPartition,
    /// The nodes are down in turn while the others retain no log, so that each needs snapshots of all groups at once.
    LaggingNodes,
}

/// The runs in which the simulator searches for a defect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hunt {
    /// The defect.
    pub defect: Defect,
    /// The protocol that has it.
    pub protocol: Protocol,
    /// The faults that expose it.
    pub aim: Aim,
    /// The number of seeds within which the defect must be found.
    pub seeds: u64,
}

impl Hunt {
    /// Simulated time of a run.
    const SECONDS: u64 = 20;

    /// The run with this seed.
    #[must_use]
    pub fn config(&self, seed: u64) -> Config {
        let duration = Duration::from_secs(Self::SECONDS);
        let Self { defect, protocol, aim, .. } = *self;
        let usual = Config::new(seed);
        // Half of the members can be mistaken for a quorum only if their number is even.
        let nodes = if defect == Defect::HalfQuorum { 4 } else { usual.nodes };
        // The revision oracle exists only with several partitions, and is remote when they have other leaders.
        // Transactions need keys in many partitions.
        let over_partitions = [
            Defect::WatchUnsettled,
            Defect::WatchRevisionSplit,
            Defect::WatchProgressUnsettled,
            Defect::CopyWithoutNote,
            Defect::EndForgotten,
            Defect::RemovedTooSoon,
            Defect::OneConfirmsAll,
            Defect::KeysCompleteAll,
            Defect::SavedAfterRevision,
            Defect::RuleNotAnnounced,
            Defect::LostWriteNotApplied,
            Defect::PartitionMissing,
            Defect::AbsentPartitionEnded,
            Defect::ServesBelowBaseline,
        ];
        let (partitions, distributes_keys) = match defect.id().as_bytes()[0] {
            b'T' => (2, false),
            b'G' | b'A' => (2, true),
            b'X' | b'N' | b'F' | b'E' | b'I' => (4, true),
            _ if over_partitions.contains(&defect) => (4, true),
            _ => (1, false),
        };
        let leaders = node::LeaderPolicy::Manual;
        let config = Config { duration, protocol, nodes, defect: Some(defect), leaders, distributes_keys, ..usual };
        let config = Config { read_levels: defect.id().starts_with(['L', 'E']), ..config.with_partitions(partitions) };
        let is_placed = defect == Defect::AbsentPartitionEnded || defect.id().starts_with(['V', 'F']);
        let config = if is_placed { config.with_placement() } else { config };
        let config = if defect.id().starts_with('E') { config.elastic_in_turn(3 * duration) } else { config };
        let config = if defect.id().starts_with('I') { config.with_import() } else { config };
        let config = if defect.id().starts_with('G') { config.splitting_under_load() } else { config };
        let config = if defect.id().starts_with('A') { config.restricted_under_load() } else { config };
        let config = match defect {
            Defect::SilentMembersAgree | Defect::UsedClusterRaised => Config { releases: Releases::Upgraded, ..config },
            Defect::ReadAtLeaderCommit | Defect::RenewalAtLeaderCommit | Defect::LoginWithoutReadIndex => {
                Config { overtakes: true, nodes: 3, releases: Releases::Current, ..config }
            }
            Defect::VoteIgnoresQueue
            | Defect::FinishOutOfOrder
            | Defect::PutPassesQueue
            | Defect::ReadPassesUnvoted
            | Defect::RevisionCountedOnce => config.with_conflicts(),
            _ => config,
        };
        match aim {
            Aim::Profile(profile) => config.with_profile(profile),
            _ => {
                // The machines and the load are those of a calm run.
                let config = config.with_profile(Profile::Calm);
                let plan = aim.apply_to(&config, plan(&config));
                Config { plan: Some(plan), ..config }
            }
        }
    }
}

impl Config {
    /// Switches to a short run in which many transactions on the same keys are open at once.
    #[must_use]
    pub fn with_conflicts(self) -> Self {
        let config = self.with_mostly_transactions();
        Self { duration: Duration::from_secs(6), clients: 12, operations_per_second: 60, ..config }
    }

    /// A short run in which many writes are in flight while they become forbidden.
    fn restricted_under_load(self) -> Self {
        let config = self.with_mostly_transactions().with_users();
        Self { duration: Duration::from_secs(10), clients: 12, operations_per_second: 60, ..config }
    }

    /// A short run in which many transactions are open while partitions are split.
    fn splitting_under_load(self) -> Self {
        let config = self.with_mostly_transactions().with_growth();
        Self { duration: Duration::from_secs(6), operations_per_second: 100, ..config }
    }
}

impl Aim {
    /// Its name in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Profile(profile) => profile.name(),
            Self::CorruptLog => "corrupt log",
            Self::StalledDisks => "stalled disks",
            Self::FullDisks => "full disks",
            Self::WipedDisk => "wiped disk",
            Self::OldCopy => "old copy",
            Self::SlowNetwork => "slow network",
            Self::StrandedLease => "stranded lease",
            Self::LateCopy => "late copy",
            Self::SilentPartition => "silent partition",
            Self::LaggingNodes => "lagging nodes",
        }
    }

    /// Replaces the faults of `plan` with those of this aim.
    fn apply_to(self, config: &Config, mut plan: Plan) -> Plan {
        let node = NodeId(1 + config.seed % config.nodes);
        let nodes = || (1..=config.nodes).map(NodeId);
        let end = config.duration.as_micros() as u64;
        let mut faults = Vec::new();
        let mut push = |at: u64, fault: Fault| faults.push(PlannedFault { at: WARM_UP_US + at, fault });
        match self {
            Self::Profile(_) => return plan,
            Self::CorruptLog => {
                // The whole log is retained, so recovery reads the corrupt part. It is in the last segment, because
                // damage to an earlier one is also detected as a missing segment.
                plan.shape.log_retained_bytes = u64::MAX;
                plan.shape.segment_bytes = 16 << 20;
                let at = 3_000_000 + config.seed % 7 * 1_000_000;
                push(at, Fault::Rot { node, seed: config.seed });
                push(at + 1_000, Fault::Crash { node, power: false, down_us: 100_000 });
            }
            Self::StalledDisks => {
                for node in nodes() {
                    push(3_000_000 + config.seed % 1_000_000, Fault::Stall { node, for_us: 8_000_000 });
                }
            }
            Self::FullDisks => {
                for (round, at) in (0..end - WARM_UP_US).step_by(2_000_000).enumerate() {
                    let node = NodeId(1 + (config.seed + round as u64) % config.nodes);
                    let spare_bytes = (config.seed / 3 + round as u64) % 8 * 4096;
                    push(at, Fault::Full { node, spare_bytes, for_us: 1_500_000 });
                }
            }
            Self::WipedDisk => push(3_000_000, Fault::Wipe { node, down_us: 200_000 }),
            Self::OldCopy => push(3_000_000, Fault::OldCopy { node, after_us: 3_000_000 }),
            Self::StrandedLease => {
                plan.operations = lease_with_keys(config.clients, node);
                push(3_000_000, Fault::Silence { group: GroupId(1 + config.seed % 4), for_us: 13_000_000 });
                nodes().for_each(|node| push(15_000_000, Fault::Crash { node, power: false, down_us: 100_000 }));
            }
            Self::LateCopy => {
                // If the node leads group 0, it still has a majority to note the partitions, and is then replaced.
                let others: Vec<NodeId> = nodes().filter(|other| *other != node).collect();
                plan.operations = revoked_lease(config.clients, node, others[1]);
                push(2_000_000, Fault::Clog { links: vec![(node, others[0])], for_us: 5_000_000 });
                let links = others[1..].iter().map(|other| (node, *other)).collect();
                push(2_400_000, Fault::Clog { links, for_us: 4_600_000 });
            }
            Self::SilentPartition => {
                for number in 0..4 {
                    push(number * 4_000_000, Fault::Silence { group: GroupId(1 + number), for_us: 3_000_000 });
                }
            }
            Self::LaggingNodes => {
                (plan.shape.log_retained_bytes, plan.shape.uneven_retention, plan.shape.stored_scale) = (0, false, 0);
                (plan.shape.checkpoint_us, plan.shape.chunk_bytes) = ((50_000, 200_000), 512);
                for round in 0..4 {
                    let node = NodeId(1 + (config.seed + round) % config.nodes);
                    push(round * 4_000_000, Fault::Crash { node, power: false, down_us: 3_000_000 });
                }
            }
            Self::SlowNetwork => {
                let links = nodes().flat_map(|from| nodes().map(move |to| (from, to)));
                let links = links.filter(|(from, to)| from != to).collect();
                let (delay_us, jitter_us) = (50_000, 1_000_000);
                let weather = Weather { delay_us, jitter_us, drop: 100, duplicate: 100, reorder: 500 };
                push(0, Fault::Weather { links, weather, for_us: end });
            }
        }
        Plan { faults, ..plan }
    }
}

/// A client attaches keys to a lease in the third second after the warm-up, and lets the lease expire.
fn lease_with_keys(client: u64, node: NodeId) -> Vec<PlannedOperation> {
    let intents = [Intent::Grant { ttl_s: 3 }].into_iter().chain((0..4).map(|key| Intent::Attach { key }));
    let times = (WARM_UP_US + 2_000_000..).step_by(200_000);
    intents.zip(times).map(|(intent, at)| PlannedOperation { at, client, node, timeout_us: 200_000, intent }).collect()
}

/// A client attaches keys to a lease two seconds after the warm-up, and later revokes the lease at another node.
fn revoked_lease(client: u64, node: NodeId, other: NodeId) -> Vec<PlannedOperation> {
    let operation = |at, node, timeout_us, intent| PlannedOperation { at, client, node, timeout_us, intent };
    let mut operations = vec![operation(WARM_UP_US, node, 1_000_000, Intent::Grant { ttl_s: 10 })];
    operations.extend((0..8).map(|key| operation(WARM_UP_US + 2_010_000, node, 20_000, Intent::Attach { key })));
    operations.push(operation(WARM_UP_US + 5_000_000, other, 1_500_000, Intent::Revoke));
    operations
}

const fn hunt(defect: Defect, protocol: Protocol, profile: Profile, seeds: u64) -> Hunt {
    Hunt { defect, protocol, aim: Aim::Profile(profile), seeds }
}

const fn targeted(defect: Defect, protocol: Protocol, aim: Aim, seeds: u64) -> Hunt {
    Hunt { defect, protocol, aim, seeds }
}

/// All hunts. The other defects need a specific order of a few messages, which a simulated run rarely or never
/// produces. The exhaustive search in `explore`, the kernel's scripts and random walks, and the log's tests find those.
pub const HUNTS: &[Hunt] = {
    use {Defect as D, Profile as On, Protocol as By};
    &[
        hunt(D::EarlyVote, By::Raft, On::Calm, 20),
        hunt(D::EarlyAppendAck, By::Raft, On::Calm, 20),
        hunt(D::TruncateMatching, By::Raft, On::Network, 40),
        hunt(D::HalfQuorum, By::Raft, On::Network, 40),
        hunt(D::OverlappingChange, By::Raft, On::Members, 200),
        hunt(D::NewQuorumOnly, By::Raft, On::Members, 40),
        hunt(D::LearnerVotes, By::Raft, On::Members, 40),
        hunt(D::RemovedCounts, By::Raft, On::Members, 200),
        hunt(D::SnapshotWithoutMembership, By::Raft, On::Crash, 40),
        targeted(D::SnapshotsSentUnbounded, By::Raft, Aim::LaggingNodes, 20),
        targeted(D::SnapshotsReceivedUnbounded, By::Raft, Aim::LaggingNodes, 20),
        hunt(D::LoadRepeated, By::Raft, On::Crash, 200),
        hunt(D::MarkApart, By::Raft, On::Crash, 40),
        hunt(D::ApplyTwice, By::Raft, On::Crash, 40),
        hunt(D::LateConfirmation, By::Raft, On::Network, 40),
        hunt(D::ConditionalBeforeFlush, By::Raft, On::Disk, 20),
        hunt(D::ConditionIgnored, By::Raft, On::Calm, 20),
        hunt(D::ReadAtLeaderCommit, By::Raft, On::Calm, 20),
        hunt(D::RenewalAtLeaderCommit, By::Raft, On::Calm, 40),
        targeted(D::TicksWaitForDisk, By::Raft, Aim::StalledDisks, 20),
        hunt(D::WallClock, By::Raft, On::Clock, 10),
        hunt(D::BallotReused, By::MultiPaxos, On::Crash, 20),
        hunt(D::NoOpFill, By::MultiPaxos, On::Network, 60),
        hunt(D::EpochApart, By::Zab, On::Crash, 120),
        hunt(D::EarlySyncAck, By::Zab, On::Crash, 20),
        targeted(D::DamageTruncated, By::Raft, Aim::CorruptLog, 20),
        hunt(D::DirectoryUnsynced, By::Raft, On::Crash, 20),
        hunt(D::SyncRetried, By::Raft, On::Disk, 40),
        targeted(D::HalfBatch, By::Raft, Aim::FullDisks, 40),
        targeted(D::AmnesiacVotes, By::Raft, Aim::WipedDisk, 20),
        hunt(D::LogEndForgotten, By::Raft, On::Calm, 20),
        targeted(D::OldCopyTrusted, By::Raft, Aim::OldCopy, 20),
        targeted(D::PreVotesCount, By::Raft, Aim::SlowNetwork, 200),
        hunt(D::StaleExpiry, By::Raft, On::Network, 40),
        hunt(D::LockWithoutRecheck, By::Raft, On::Calm, 40),
        hunt(D::LeaseTimeKept, By::Raft, On::Network, 40),
        hunt(D::UnconfirmedExpiry, By::Raft, On::Calm, 40),
        targeted(D::OldConfirmation, By::Raft, Aim::SlowNetwork, 40),
        hunt(D::WatchFloorLost, By::Raft, On::Network, 40),
        hunt(D::WatchHistoryTwice, By::Raft, On::Calm, 60),
        hunt(D::WatchEarlyProgress, By::Raft, On::Calm, 40),
        hunt(D::WatchStarved, By::Raft, On::Calm, 40),
        hunt(D::WatchStartIgnored, By::Raft, On::Calm, 40),
        hunt(D::WatchUnsettled, By::Raft, On::Network, 40),
        hunt(D::WatchRevisionSplit, By::Raft, On::Network, 40),
        hunt(D::WatchProgressUnsettled, By::Raft, On::Network, 40),
        hunt(D::AgeIgnored, By::Raft, On::Network, 40),
        hunt(D::SessionIgnored, By::Raft, On::Network, 40),
        targeted(D::OneConfirmsAll, By::Raft, Aim::SilentPartition, 200),
        hunt(D::KeysCompleteAll, By::Raft, On::Network, 40),
        hunt(D::SavedAfterRevision, By::Raft, On::Network, 40),
        hunt(D::SilentMembersAgree, By::Raft, On::Crash, 20),
        hunt(D::UsedClusterRaised, By::Raft, On::Network, 20),
        hunt(D::ServesBelowBaseline, By::Raft, On::Calm, 20),
        hunt(D::ClockBeforeEpochStart, By::Raft, On::Members, 40),
        hunt(D::ClockWithoutProof, By::Raft, On::Network, 120),
        hunt(D::OneRevisionPerRound, By::Raft, On::Calm, 20),
        hunt(D::SettleIgnoresRequests, By::Raft, On::Members, 200),
        hunt(D::SettleAtCommit, By::Raft, On::Network, 20),
        hunt(D::ReadInParallel, By::Raft, On::Network, 20),
        hunt(D::RangeLocksFirstKey, By::Raft, On::Network, 20),
        hunt(D::LoneAbort, By::Raft, On::Crash, 40),
        hunt(D::ReadPastPrepared, By::Raft, On::Network, 20),
        hunt(D::VoteIgnoresQueue, By::Raft, On::Network, 40),
        hunt(D::FinishOutOfOrder, By::Raft, On::Network, 40),
        hunt(D::PutPassesQueue, By::Raft, On::Network, 40),
        hunt(D::ReadPassesUnvoted, By::Raft, On::Network, 40),
        hunt(D::RevisionCountedOnce, By::Raft, On::Network, 40),
        hunt(D::CopyWithoutNote, By::Raft, On::Network, 40),
        targeted(D::EndForgotten, By::Raft, Aim::LateCopy, 60),
        hunt(D::RuleNotAnnounced, By::Raft, On::Network, 40),
        hunt(D::LostWriteNotApplied, By::Raft, On::Network, 40),
        hunt(D::PartitionMissing, By::Raft, On::Network, 40),
        hunt(D::FeedNewestWrite, By::Raft, On::Network, 40),
        hunt(D::AbsentPartitionEnded, By::Raft, On::Network, 40),
        hunt(D::UnlistedWhenOrdered, By::Raft, On::Calm, 20),
        hunt(D::OldTopologyFollowed, By::Raft, On::Crash, 40),
        hunt(D::ReplicaIdIsNodeId, By::Raft, On::Network, 20),
        hunt(D::NewReplicaServes, By::Raft, On::Network, 60),
        hunt(D::CursorBeforePartitions, By::Raft, On::Network, 20),
        hunt(D::ImportWithoutNotes, By::Raft, On::Network, 20),
        hunt(D::TimersWhileImporting, By::Raft, On::Network, 20),
        hunt(D::OpenedBeforeDrained, By::Raft, On::Calm, 30),
        hunt(D::CopiedPastPrepared, By::Raft, On::Calm, 30),
        hunt(D::SealedPrepares, By::Raft, On::Calm, 20),
        hunt(D::SealedEndsLeases, By::Raft, On::Calm, 100),
        hunt(D::ImportAtAnyCursor, By::Raft, On::Network, 30),
        hunt(D::NotesNotInherited, By::Raft, On::Calm, 20),
        hunt(D::OracleForgetsAuthIndex, By::Raft, On::Crash, 60),
        hunt(D::FenceKeepsAuthIndex, By::Raft, On::Calm, 20),
        hunt(D::LoginWithoutReadIndex, By::Raft, On::Calm, 20),
        targeted(D::RemovedTooSoon, By::Raft, Aim::StrandedLease, 40),
    ]
};
