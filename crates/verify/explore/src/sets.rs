//! The searches of the kernel: a small set for every test run, a large set for long runs, and for each planted defect
//! the search that finds it.
//!
//! Enabling all dimensions at once cannot be exhausted, so each search enables only some. The crate's README lists the
//! combinations that are covered.

use base::planted::Defect;
use kernel::{Protocol, UnknownProtocol};

use crate::config::{Bounds, Config, Limits, Target};
use crate::coverage::Situation;
use crate::host::needs_atomic_batches;

/// What every search with an election must see.
const ELECTION: [Situation; 2] = [Situation::Elected, Situation::Dropped];

/// The protocol with this name, or all protocols for `all`.
///
/// # Errors
/// The name is unknown.
pub fn protocols(name: &str) -> Result<Vec<Protocol>, UnknownProtocol> {
    if name == "all" { Ok(Protocol::ALL.to_vec()) } else { Ok(vec![name.parse()?]) }
}

/// What happens to entries of an older ballot that conflict with a newer one.
const fn replaced(protocol: Protocol) -> Situation {
    match protocol {
        Protocol::Raft | Protocol::Zab | Protocol::PaxosRaft => Situation::Truncated,
        Protocol::MultiPaxos => Situation::Overwritten,
    }
}

/// How a crash may leave a batch.
const fn torn(protocol: Protocol) -> Situation {
    if needs_atomic_batches(protocol) { Situation::Restarted } else { Situation::Torn }
}

fn bounds(in_flight: usize) -> Bounds {
    Bounds { rounds: 2, in_flight, ..Bounds::default() }
}

/// Searches that are exhausted within seconds.
#[must_use]
pub fn small(protocol: Protocol) -> Vec<Config> {
    let named = |name, goals: &[Situation]| Config {
        goals: ELECTION.iter().chain(goals).copied().collect(),
        ..Config::new(name, protocol)
    };
    let led = |name, goals: &[Situation]| Config { leader: 1, ..named(name, goals) };
    // Hosts 2 and 3 are alike: where host 1 cannot campaign either, it does not matter which of them does.
    let challenged = |name, goals: &[Situation]| Config { candidates: vec![2], ..led(name, goals) };
    use Situation as S;
    vec![
        Config {
            pre_votes: true,
            stickiness: true,
            bounds: Bounds { campaigns: 2, ..bounds(2) },
            ..named("elections", &[S::TwoLeaders, S::VoteRefused, S::Sticky, S::OldCommitted])
        },
        Config {
            bounds: Bounds { campaigns: 2, step_downs: 1, ..bounds(2) },
            ..named("ballots", &[S::TwoLeaders, S::OldCommitted, S::AppendRejected, S::SteppedDown])
        },
        Config {
            bounds: Bounds { campaigns: 1, proposals: 2, ..bounds(2) },
            ..challenged("entries", &[S::TwoLeaders, S::OldCommitted, S::AppendRejected, replaced(protocol)])
        },
        Config {
            conditional_commits: false,
            bounds: Bounds { campaigns: 1, proposals: 1, reads: 1, ..bounds(2) },
            ..challenged("version-6", &[S::TwoLeaders, S::OldCommitted, S::ReadConfirmed])
        },
        Config {
            slow_disks: true,
            bounds: Bounds { proposals: 1, reads: 1, ..bounds(2) },
            goals: vec![S::FollowerCommittedFirst, S::ReadConfirmed],
            ..led("flushes", &[])
        },
        Config {
            bounds: Bounds { campaigns: 1, proposals: 1, duplicates: 1, ..bounds(2) },
            ..challenged("duplicates", &[S::Duplicated])
        },
        Config {
            bounds: Bounds { campaigns: 1, proposals: 1, heartbeats: 1, ..bounds(2) },
            ..challenged("heartbeats", &[S::Heartbeat])
        },
        Config {
            bounds: Bounds { campaigns: 1, proposals: 1, reads: 1, quiescences: 1, ..bounds(2) },
            ..challenged("quiescence", &[S::LeaderQuiesced, S::FollowerQuiesced, S::TwoLeaders, S::ReadConfirmed])
        },
        Config {
            slow_disks: true,
            bounds: Bounds { campaigns: 1, proposals: 1, crashes: 1, ..bounds(2) },
            ..led("power", &[S::LostPromise, S::LostEntries, torn(protocol), S::Restarted, S::FollowerCommittedFirst])
        },
        Config {
            bounds: Bounds { campaigns: 2, crashes: 1, ..bounds(2) },
            ..named("restarts", &[S::Restarted, S::TwoLeaders])
        },
        Config {
            target: Target { voters: vec![1], learners: vec![2] },
            bounds: Bounds { campaigns: 1, changes: 1, ..bounds(2) },
            ..led("shrink", &[S::JointEntered, S::JointLeft, S::Removed])
        },
        Config {
            voters: vec![1, 2],
            non_members: vec![3],
            target: Target { voters: vec![2, 3], learners: vec![] },
            bounds: Bounds { campaigns: 1, changes: 1, ..bounds(2) },
            ..led("replace", &[S::JointEntered, S::JointLeft, S::Removed])
        },
        Config {
            bounds: Bounds { campaigns: 1, proposals: 1, reads: 1, ..bounds(2) },
            ..challenged("reads", &[S::ReadConfirmed, S::ReadRefused, S::FollowerCommittedFirst])
        },
        Config {
            bounds: Bounds { campaigns: 1, proposals: 1, transfers: 1, ..bounds(2) },
            ..led("handover", &[S::HandedOver, S::HandoverExpired])
        },
        Config {
            bounds: Bounds { campaigns: 1, proposals: 1, compactions: 1, ..bounds(2) },
            ..challenged("snapshots", &[S::Compacted, S::SnapshotInstalled, S::SnapshotRefused])
        },
        Config {
            crash_prone: vec![3],
            crashes_lose_state: true,
            bounds: Bounds { campaigns: 1, proposals: 1, crashes: 1, snapshot_requests: 1, ..bounds(1) },
            ..challenged("repair", &[S::RepairedBehindCommit, S::SnapshotRefused])
        },
        Config {
            crash_prone: vec![3],
            starts_damaged: true,
            bounds: Bounds { campaigns: 1, proposals: 1, snapshot_requests: 1, ..bounds(2) },
            ..challenged("damage", &[S::RepairedWithReplay])
        },
        Config {
            pre_votes: true,
            crash_prone: vec![1],
            crashes_lose_state: true,
            bounds: Bounds { campaigns: 1, proposals: 1, crashes: 1, heartbeats: 1, ..bounds(1) },
            ..challenged(
                "stateless-leader",
                if protocol == Protocol::Raft { &[S::LedWithoutState, S::HandedOver] } else { &[] },
            )
        },
        Config {
            pre_votes: true,
            crash_prone: vec![1],
            crashes_lose_state: true,
            crashes_lose_marks: true,
            bounds: Bounds { campaigns: 2, proposals: 2, compactions: 1, crashes: 1, ..bounds(1) },
            ..challenged("lost-mark", if protocol == Protocol::Raft { &[S::LedWithFetchedMark] } else { &[] })
        },
    ]
}

/// Searches that take minutes each. Every pair of an election, two commands, a crash that loses what is not durable, a
/// duplicate and a change of membership is in one of them, or in one of the small ones.
#[must_use]
pub fn large(protocol: Protocol) -> Vec<Config> {
    let named = |name, goals: &[Situation]| Config {
        goals: ELECTION.iter().chain(goals).copied().collect(),
        ..Config::new(name, protocol)
    };
    let challenged = |name, goals: &[Situation]| Config { leader: 1, candidates: vec![2], ..named(name, goals) };
    let to = |voters: &[u64], learners: &[u64]| Target { voters: voters.to_vec(), learners: learners.to_vec() };
    let one = Bounds { campaigns: 1, ..bounds(2) };
    use Situation as S;
    // With two packets under way, or more commands, this is beyond exhausting.
    let all_one_by_one = |name| Config {
        slow_disks: true,
        target: to(&[1], &[2]),
        bounds: Bounds { campaigns: 1, proposals: 2, crashes: 1, duplicates: 1, changes: 1, ..bounds(1) },
        ..challenged(name, &[S::JointLeft, S::LostEntries, S::Duplicated, S::TwoLeaders])
    };
    // Beyond exhausting with all three disks at once.
    let entries_and_power = |name| Config {
        slow_disks: true,
        bounds: Bounds { proposals: 2, crashes: 1, ..one },
        ..challenged(name, &[S::LostEntries, S::TwoLeaders, torn(protocol), S::Restarted])
    };
    vec![
        Config {
            bounds: Bounds { campaigns: 2, proposals: 1, duplicates: 1, ..bounds(2) },
            ..named("ballots+duplicate", &[S::Duplicated, S::TwoLeaders])
        },
        Config {
            slow_disks: true,
            bounds: Bounds { campaigns: 2, crashes: 1, ..bounds(2) },
            ..named("ballots+power", &[S::LostPromise, S::LostEntries, torn(protocol), S::Restarted])
        },
        Config { crash_prone: vec![1], ..entries_and_power("entries+power-1") },
        Config { crash_prone: vec![2], ..entries_and_power("entries+power-2") },
        Config { crash_prone: vec![3], ..entries_and_power("entries+power-3") },
        Config {
            bounds: Bounds { proposals: 2, duplicates: 1, ..one },
            ..challenged("entries+duplicate", &[S::Duplicated, S::TwoLeaders])
        },
        Config {
            slow_disks: true,
            bounds: Bounds { proposals: 1, crashes: 1, duplicates: 1, ..one },
            ..challenged("power+duplicate", &[S::LostPromise, S::LostEntries, S::Duplicated])
        },
        Config {
            target: to(&[1, 2], &[3]),
            bounds: Bounds { proposals: 1, changes: 1, ..one },
            ..challenged("change+entries", &[S::JointEntered, S::JointLeft, S::TwoLeaders, S::FollowerCommittedFirst])
        },
        Config {
            slow_disks: true,
            target: to(&[1], &[2]),
            bounds: Bounds { changes: 1, crashes: 1, ..one },
            ..challenged("change+power", &[S::JointEntered, S::JointLeft, S::LostEntries])
        },
        Config {
            target: to(&[1, 2], &[3]),
            bounds: Bounds { changes: 1, duplicates: 1, ..one },
            ..challenged("change+duplicate", &[S::JointEntered, S::JointLeft, S::Duplicated])
        },
        Config {
            leader: 1,
            non_members: vec![4],
            target: to(&[2, 3, 4], &[]),
            bounds: Bounds { changes: 1, ..one },
            ..named("change-of-four", &[S::JointEntered, S::JointLeft, S::Removed])
        },
        Config {
            bounds: Bounds { proposals: 1, reads: 1, crashes: 1, ..one },
            ..challenged("reads+crash", &[S::ReadConfirmed, S::ReadRefused, S::Restarted])
        },
        Config {
            slow_disks: true,
            bounds: Bounds { proposals: 1, reads: 1, ..one },
            ..challenged("reads+flushes", &[S::ReadConfirmed, S::TwoLeaders, S::FollowerCommittedFirst])
        },
        // The second read has a leader ask those whom it did not ask for the first.
        Config {
            bounds: Bounds { proposals: 1, reads: 2, ..one },
            ..challenged("reads-twice", &[S::ReadConfirmed, S::ReadRefused])
        },
        Config {
            target: to(&[1], &[2]),
            bounds: Bounds { reads: 1, changes: 1, ..one },
            ..challenged("reads+change", &[S::ReadConfirmed, S::JointLeft])
        },
        Config {
            bounds: Bounds { transfers: 1, crashes: 1, proposals: 1, ..one },
            ..challenged("handover+crash", &[S::HandedOver, S::Restarted])
        },
        Config {
            bounds: Bounds { compactions: 1, crashes: 1, proposals: 1, ..one },
            ..challenged("snapshots+crash", &[S::SnapshotInstalled, S::Restarted])
        },
        Config { crash_prone: vec![1], ..all_one_by_one("one-by-one-1") },
        Config { crash_prone: vec![2], ..all_one_by_one("one-by-one-2") },
        Config { crash_prone: vec![3], ..all_one_by_one("one-by-one-3") },
    ]
}

/// Everything at once, as far as states and time allow.
#[must_use]
pub fn bounded(protocol: Protocol, states: usize) -> Config {
    Config {
        leader: 1,
        slow_disks: true,
        target: Target { voters: vec![1, 2], learners: vec![3] },
        bounds: Bounds {
            rounds: 3,
            campaigns: 3,
            step_downs: 2,
            heartbeats: 2,
            quiescences: 1,
            crashes: 2,
            duplicates: 2,
            proposals: 3,
            reads: 1,
            changes: 1,
            transfers: 1,
            compactions: 1,
            snapshot_requests: 0,
            in_flight: 3,
        },
        limits: Limits { states, depth: usize::MAX },
        ..Config::new("everything", protocol)
    }
}

/// The search that must find `defect`, if any can.
#[must_use]
pub fn for_defect(defect: Defect, protocol: Protocol) -> Option<Config> {
    let base = Config::new(defect.id(), protocol);
    let bounds = bounds(3);
    let config = match defect {
        // Figure 8 of the Raft paper, with three servers: commands travel alone, so that an old entry can reach a
        // majority without the epoch start behind it.
        Defect::CommitOldStamp | Defect::ConditionalOfOldStamp => Config {
            candidates: vec![1, 3],
            large_commands: true,
            bounds: Bounds { campaigns: 4, step_downs: 2, proposals: 1, in_flight: 1, ..bounds },
            ..base
        },
        Defect::EarlyVote | Defect::EarlyAppendAck => {
            Config { slow_disks: true, bounds: Bounds { campaigns: 1, ..bounds }, ..base }
        }
        Defect::ForgottenVote => Config { bounds: Bounds { campaigns: 2, crashes: 1, ..bounds }, ..base },
        Defect::ReplayAcknowledged => Config {
            leader: 1,
            candidates: vec![2],
            crash_prone: vec![3],
            starts_damaged: true,
            bounds: Bounds { campaigns: 1, proposals: 1, snapshot_requests: 1, ..bounds },
            ..base
        },
        Defect::AppliesWithoutState => Config {
            leader: 1,
            crashes_lose_state: true,
            bounds: Bounds { crashes: 1, heartbeats: 1, ..bounds },
            ..base
        },
        // The candidate is elected without host 1, and commits another entry before the request for its mark arrives.
        Defect::MarkOfOtherHistory => Config {
            leader: 1,
            candidates: vec![2],
            pre_votes: true,
            crash_prone: vec![1],
            crashes_lose_state: true,
            crashes_lose_marks: true,
            bounds: Bounds { campaigns: 1, proposals: 1, compactions: 1, crashes: 1, in_flight: 2, ..bounds },
            ..base
        },
        Defect::TruncateMatching => Config { leader: 1, bounds: Bounds { proposals: 2, ..bounds }, ..base },
        // The second of three appends is lost: the third is refused, and the refusal names the first, which is written
        // and not durable.
        Defect::MatchOnReject => {
            Config { leader: 1, slow_disks: true, bounds: Bounds { proposals: 3, ..bounds }, ..base }
        }
        // A leader confirms a read with an empty append that ends before what the follower wrongly holds: the second
        // read, since for the first one it asks the other follower.
        Defect::CommitUnverified => {
            Config { leader: 1, bounds: Bounds { campaigns: 1, proposals: 1, reads: 2, ..bounds }, ..base }
        }
        Defect::LengthBeforeStamp => Config {
            candidates: vec![1, 3],
            bounds: Bounds { campaigns: 3, step_downs: 1, proposals: 1, in_flight: 1, ..bounds },
            ..base
        },
        Defect::HalfQuorum => Config { voters: vec![1, 2], bounds: Bounds { campaigns: 2, ..bounds }, ..base },
        Defect::OverlappingChange => Config {
            leader: 1,
            target: Target { voters: vec![1], learners: vec![] },
            bounds: Bounds { campaigns: 1, changes: 2, ..bounds },
            ..base
        },
        Defect::NewQuorumOnly => Config {
            leader: 1,
            target: Target { voters: vec![1], learners: vec![] },
            bounds: Bounds { campaigns: 1, changes: 1, ..bounds },
            ..base
        },
        Defect::LearnerVotes => {
            Config { learners: vec![4], leader: 1, bounds: Bounds { proposals: 1, campaigns: 1, ..bounds }, ..base }
        }
        Defect::RemovedCounts => Config {
            voters: vec![1],
            non_members: vec![2, 3, 4],
            leader: 1,
            target: Target { voters: vec![2, 3, 4], learners: vec![] },
            bounds: Bounds { changes: 1, proposals: 1, campaigns: 1, ..bounds },
            ..base
        },
        Defect::EarlyRead => {
            Config { leader: 1, bounds: Bounds { proposals: 1, campaigns: 1, reads: 1, ..bounds }, ..base }
        }
        Defect::LateConfirmation => {
            Config { leader: 1, bounds: Bounds { proposals: 1, campaigns: 1, reads: 1, ..bounds }, ..base }
        }
        Defect::RequestConfirmsAll => {
            Config { leader: 1, bounds: Bounds { proposals: 1, campaigns: 1, reads: 2, ..bounds }, ..base }
        }
        Defect::ConditionalBeforeFlush | Defect::ConditionIgnored => {
            Config { leader: 1, slow_disks: true, bounds: Bounds { proposals: 1, ..bounds }, ..base }
        }
        Defect::ConditionalDuringChange => Config {
            voters: vec![1, 2],
            non_members: vec![3],
            leader: 1,
            target: Target { voters: vec![1, 3], learners: vec![] },
            bounds: Bounds { changes: 1, ..bounds },
            ..base
        },
        // The entry is lost, and the next leader sends another one before it has flushed that itself.
        Defect::ConditionalOfEarlierBallot => Config {
            leader: 1,
            candidates: vec![2],
            slow_disks: true,
            bounds: Bounds { campaigns: 1, proposals: 1, in_flight: 2, ..bounds },
            ..base
        },
        Defect::ReadAtLeaderCommit => Config { leader: 1, bounds: Bounds { proposals: 1, reads: 1, ..bounds }, ..base },
        Defect::PreVotesCount => Config { pre_votes: true, bounds: Bounds { campaigns: 2, ..bounds }, ..base },
        _ => return for_protocol_defect(defect, protocol),
    };
    Some(config)
}

/// Like [`for_defect`], for defects that are specific to one protocol.
fn for_protocol_defect(defect: Defect, protocol: Protocol) -> Option<Config> {
    let base = Config::new(defect.id(), protocol);
    let bounds = bounds(2);
    let config = match (defect, protocol) {
        (Defect::BallotReused, _) => Config { slow_disks: true, bounds: Bounds { campaigns: 1, ..bounds }, ..base },
        (Defect::IgnoreHighestStamp, Protocol::MultiPaxos) => {
            Config { bounds: Bounds { campaigns: 3, ..bounds }, ..base }
        }
        (Defect::NoOpFill, Protocol::MultiPaxos) => Config { bounds: Bounds { campaigns: 2, ..bounds }, ..base },
        // Two commands that travel one by one, so that a log is known in part. The voters must not know that they are
        // committed.
        (Defect::VoteBeyondRange | Defect::PaxosWholeLog, Protocol::MultiPaxos) => Config {
            leader: 1,
            conditional_commits: false,
            candidates: vec![2, 3],
            large_commands: true,
            bounds: Bounds { rounds: 3, campaigns: 2, step_downs: 1, proposals: 2, in_flight: 1, ..bounds },
            ..base
        },
        // A slot of a decided suffix is cut off, and its leader loses the only other copy that the next election sees.
        (Defect::PaxosTruncates, Protocol::MultiPaxos) => Config {
            leader: 1,
            candidates: vec![3],
            large_commands: true,
            slow_disks: true,
            bounds: Bounds { rounds: 3, campaigns: 2, crashes: 1, proposals: 2, in_flight: 1, ..bounds },
            ..base
        },
        (Defect::NoFixpoint, Protocol::MultiPaxos | Protocol::PaxosRaft) => {
            for_defect(Defect::NewQuorumOnly, protocol)?
        }
        // Whoever has the better history is asked to lead first; only the second attempt fetches it.
        (Defect::NoFixpoint, Protocol::Zab) => Config {
            leader: 1,
            candidates: vec![3],
            target: Target { voters: vec![1], learners: vec![] },
            bounds: Bounds { rounds: 4, campaigns: 2, changes: 1, ..bounds },
            ..base
        },
        (Defect::EpochApart, Protocol::Zab) => Config { bounds: Bounds { campaigns: 3, ..bounds }, ..base },
        (Defect::EarlySyncAck, Protocol::Zab) => {
            Config { slow_disks: true, bounds: Bounds { campaigns: 1, ..bounds }, ..base }
        }
        // Figure 8 again.
        (Defect::NoSyncBarrier, Protocol::Zab) | (Defect::RaftVoteRule, Protocol::PaxosRaft) => {
            for_defect(Defect::CommitOldStamp, protocol)?
        }
        (Defect::AcceptedIgnored, Protocol::PaxosRaft) => {
            Config { bounds: Bounds { campaigns: 3, proposals: 1, in_flight: 1, ..bounds }, ..base }
        }
        _ => return None,
    };
    Some(Config { name: defect.id(), ..config })
}
