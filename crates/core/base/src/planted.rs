//! Defects that can be planted, one at a time, to prove that each check can fail.
//!
//! Invariant: in a build without debug assertions, such as a release, [`planted`] is `false` at compile time. Every
//! defect is behind a call of [`planted`]. Production code has one condition or one call for it, and any longer body is
//! in a `planted.rs` next to that code.

use std::cell::Cell;

/// Whether defects can be planted in this build.
pub const IS_AVAILABLE: bool = cfg!(debug_assertions);

/// Defines the defects with their ids and descriptions.
macro_rules! defects {
    ($($(#[$doc:meta])* $name:ident = $id:literal),+ $(,)?) => {
        /// A defect. The first letter of its id names the area: C the shared kernel, P Multi-Paxos, Z Zab, H
        /// Paxos-Raft, S storage, W watches, K leases and locks, L consistency levels, U upgrades, T the revision
        /// oracle, X cross-partition transactions, M the multi-version store, B backups, N snapshot transfers, V remote
        /// calls, F the feeds of remote watches, E moves of replicas, I imports, G splits and merges of partitions, A
        /// the authorization of writes.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Defect {
            $($(#[$doc])* $name),+
        }

        impl Defect {
            /// Every defect.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// The short name used on command lines and in tables.
            #[must_use]
            pub const fn id(self) -> &'static str {
                match self {
                    $(Self::$name => $id),+
                }
            }
        }
    };
}

defects! {
    /// Entries of an earlier ballot are committed by counting replicas.
    CommitOldStamp = "C1",
    /// A vote is sent before it is durable.
    EarlyVote = "C2",
    /// A restarted replica forgets its vote in the promised ballot.
    ForgottenVote = "C3",
    /// An append is acknowledged before it is durable.
    EarlyAppendAck = "C4",
    /// A stale append cuts off a suffix that matches.
    TruncateMatching = "C5",
    /// A rejection advances the leader's matched index for a follower.
    MatchOnReject = "C6",
    /// A follower adopts the leader's commit index up to its own last entry, verified or not.
    CommitUnverified = "C7",
    /// Logs are compared by length before their last stamp.
    LengthBeforeStamp = "C8",
    /// Half of the members count as a quorum.
    HalfQuorum = "C9",
    /// A membership change starts while another is in progress.
    OverlappingChange = "C10",
    /// In a joint membership the new members decide alone.
    NewQuorumOnly = "C11",
    /// A learner counts towards the quorum.
    LearnerVotes = "C12",
    /// A removed leader continues to count itself.
    RemovedCounts = "C13",
    /// A snapshot is installed over newer applied state.
    SnapshotRollback = "C14",
    /// A snapshot carries no membership.
    SnapshotWithoutMembership = "C15",
    /// A node sends any number of snapshots at a time.
    SnapshotsSentUnbounded = "N1",
    /// A node receives any number of snapshots at a time.
    SnapshotsReceivedUnbounded = "N2",
    /// Background work does not slow down when it delays clients.
    BudgetIgnoresDelays = "N3",
    /// A repair is slowed down as far as a move.
    RepairYields = "N4",
    /// The applied position is written in another step than the state.
    MarkApart = "C16",
    /// After a restart entries are applied a second time.
    ApplyTwice = "C17",
    /// A new leader serves reads before an entry of its own ballot is committed.
    EarlyRead = "C18",
    /// A read is satisfied by a confirmation from before it was requested.
    LateConfirmation = "C19",
    /// A follower's read index request confirms other reads, which may have started after it was sent.
    RequestConfirmsAll = "C24",
    /// A node's monotonic clock follows the wall clock, including its jumps.
    WallClock = "C23",
    /// A leader requests entries from its disk again at each heartbeat, although the request is still pending.
    LoadRepeated = "C25",
    /// Pre-votes are counted as votes.
    PreVotesCount = "C21",
    /// Ticks wait for the disk, so a leader whose disk stalls never steps down.
    TicksWaitForDisk = "C22",
    /// A replica whose leader refuses connections campaigns without a pre-vote.
    RefusalForcesElection = "C26",
    /// A replica that has lost its state machine goes on applying entries.
    AppliesWithoutState = "C27",
    /// A broken link between two learners of group 0 moves no leader.
    ReachOfVotersOnly = "C28",
    /// Group 0 stays with a leader that some members cannot reach.
    OracleIgnoresReach = "C29",
    /// Leaders are chosen by their own links alone, so those of different groups may serve different nodes.
    LeadersIgnoreCore = "C30",
    /// A replica without its membership takes a mark although its log has another entry there.
    MarkOfOtherHistory = "C31",
    /// A new member is listed as a voter while a partition still needs a majority of its old voters.
    JointVoterListed = "C33",
    /// A replica without state does not campaign when it cannot send the entries that its candidate fetches.
    UnservedFetchIgnored = "C34",
    /// Without a placement table, followers do not measure their reach when the leader reports a broken link.
    BrokenLinkReportIgnored = "C35",
    /// The leader of group 0 mistakes a member with a stalled disk for a broken link.
    LeaderSendsNoPings = "C36",
    /// A node gives up group 0 as quickly each time, although the cause moves with the leadership.
    LeaderYieldsAtOnce = "C37",
    /// A leader that has a successor does not wake its quiesced followers, although the successor may not reach them.
    SuccessionUnreported = "C38",
    /// Mutually connected nodes count as a core although they lack a majority of the voters.
    CoreWithoutMajority = "C39",
    /// A leader hands over to a voter that is cut off from the majority of the group.
    SuccessorWithoutMajority = "C40",
    /// A follower concludes from the reminder of an earlier leader that it has lost entries.
    ReminderOfEarlierLeader = "C44",
    /// A leader sends a conditional commit for entries that are not on its own disk yet.
    ConditionalBeforeFlush = "C45",
    /// A leader sends conditional commits before its epoch start is committed, for entries of earlier ballots.
    ConditionalOfOldStamp = "C46",
    /// During a membership change, a leader sends conditional commits to a quorum of the new voters alone.
    ConditionalDuringChange = "C47",
    /// A follower commits entries that are not on its own disk yet.
    ConditionIgnored = "C48",
    /// A follower applies a conditional commit to the entries of a later leader.
    ConditionalOfEarlierBallot = "C49",
    /// The read index is the leader's commit index, although a follower may have committed more.
    ReadAtLeaderCommit = "C50",
    /// A new leader takes some other value than the one with the highest stamp of a slot.
    IgnoreHighestStamp = "P1",
    /// A restarted candidate uses a ballot again.
    BallotReused = "P2",
    /// A chosen slot of the suffix is filled with a no-op.
    NoOpFill = "P3",
    /// Votes count for slots that they do not cover.
    VoteBeyondRange = "P4",
    /// Multi-Paxos cuts off the suffix after an overwritten slot.
    PaxosTruncates = "P5",
    /// Multi-Paxos adopts one whole log instead of merging by slot.
    PaxosWholeLog = "P6",
    /// The candidate asks only the quorum of the membership it knows.
    NoFixpoint = "P7",
    /// The epoch is promised apart from the history it was promised with.
    EpochApart = "Z1",
    /// A follower acknowledges the synchronization before its log is durable.
    EarlySyncAck = "Z2",
    /// Proposals are taken, and old epochs committed by counting, without the synchronization barrier.
    NoSyncBarrier = "Z3",
    /// Elections ignore the accepted ballot.
    AcceptedIgnored = "H1",
    /// Paxos-Raft elects by Raft's rule.
    RaftVoteRule = "H2",
    /// Paxos-Raft accepts appends that do not cover what they replace.
    NoCoverage = "H3",
    /// A checksum is not verified on one way of reading.
    ChecksumSkipped = "S1",
    /// Damage in the middle of the log is cut off like a torn tail.
    DamageTruncated = "S2",
    /// A file is created without syncing its directory.
    DirectoryUnsynced = "S3",
    /// A failed fsync is repeated.
    SyncRetried = "S4",
    /// The address of a record is not part of its checksum.
    AddressUnchecked = "S5",
    /// After a full disk half a batch stays and the next one follows it.
    HalfBatch = "S6",
    /// A node that lost its data votes as its old self.
    AmnesiacVotes = "S7",
    /// Recovery keeps only the entries known to be committed, and drops the rest of the log.
    LogEndForgotten = "S8",
    /// A member that runs on an old copy of its data is trusted.
    OldCopyTrusted = "S9",
    /// Recovery leaves the frames after a torn tail in place.
    TailNotWiped = "S10",
    /// A log segment is released without rewriting the records in it that are still needed.
    LiveRecordsDropped = "S11",
    /// A slice keeps the tables that cross its bounds as they are, although it drops the deletions above them.
    CrossingTablesKept = "S12",
    /// A log with a damaged part is used without proof that it still has its promises and unapplied entries.
    GapUnchecked = "S13",
    /// A count at a past revision ignores what was written after a transaction that is still open.
    CountStopsAtPrepared = "M1",
    /// No partition is compacted unless all are available.
    CompactionNeedsAll = "M2",
    /// A batch that is full before its last command is stored with the position after that command.
    FullBatchHasLastMark = "M3",
    /// A watch that starts at the compaction floor does not get the floor's own events.
    WatchFloorLost = "W1",
    /// A watch that read history ahead of what its node has handed out gets the same events again.
    WatchHistoryTwice = "W2",
    /// Progress is sent before the events that it covers.
    WatchEarlyProgress = "W3",
    /// A watch that falls behind skips to the current revision.
    WatchStarved = "W4",
    /// A watch with a future start revision gets older events.
    WatchStartIgnored = "W5",
    /// A watch over several partitions gets what is not settled.
    WatchUnsettled = "W6",
    /// A watch over several partitions gets only one partition's changes of a revision.
    WatchRevisionSplit = "W7",
    /// Progress reports the latest known revision without consulting the other partitions.
    WatchProgressUnsettled = "W8",
    /// A watch waits for partitions that hold none of its keys.
    WatchWaitsForAll = "W9",
    /// A feed's response reaches to the newest write, past an open transaction.
    FeedNewestWrite = "F1",
    /// A holder claims the revision that a fetch names without settling at it.
    FeedWithoutSettling = "F2",
    /// A holder settles at a revision that the revision oracle has not reached.
    FeedSettlesInFuture = "F3",
    /// A feed uses a response that does not begin at its cursor.
    FeedAnyResponse = "F4",
    /// A feed uses a response to a narrower filter after the filter has grown.
    FeedOldFilter = "F5",
    /// Recent changes are kept when a feed's filter grows.
    FeedKeepsRecent = "F6",
    /// The cursor of an idle partition counts as compacted when it is below the floor.
    FeedIdleCompacted = "F7",
    /// A holder reports a partition as drained although its response ends before the last change.
    FeedDrainedEarly = "F8",
    /// A call carries its own revision with the grants of an earlier one.
    OldGrantsInCall = "F9",
    /// A page of history ends at the revision that its fastest partition has reached.
    HistoryPassesSlowest = "F10",
    /// A holder's page of history covers revisions that it has not read in every partition.
    HistoryClaimsUnread = "F11",
    /// A full page of history ends between two partitions' changes of one revision.
    HistoryRevisionSplit = "F12",
    /// The history that was fetched ahead is used for a page that begins elsewhere.
    BacklogOfOtherPage = "F13",
    /// A leader carries out an order whatever membership it was based on.
    OrderWithoutBase = "E1",
    /// An order is withdrawn by deleting it from its row.
    OrderWithdrawn = "E2",
    /// A replica leaves its row when the order that names it is replaced.
    UnlistedWhenReplaced = "E3",
    /// A replica leaves its row when its removal is ordered.
    UnlistedWhenOrdered = "E4",
    /// A leader reports a membership before it is committed.
    ReportedWhenAppended = "E5",
    /// A node follows an old topology while it replays group 0 after a restart.
    OldTopologyFollowed = "E6",
    /// A new replica gets the ID of its node.
    ReplicaIdIsNodeId = "E7",
    /// A snapshot that was meant for a deleted replica is given to its successor on the same node.
    SnapshotForNode = "E8",
    /// A new replica serves reads before it has been complete at a fresh revision.
    NewReplicaServes = "E9",
    /// The planner moves a leader for any difference in load.
    LeadersChaseLoad = "E10",
    /// The leader zones apply to the partitions, but not to group 0.
    OracleIgnoresZones = "E11",
    /// A replica that is damaged or lacks its state counts as usable.
    DamagedReplicaCounts = "E12",
    /// A partition is founded again from a replica that lacks its state.
    RecoveryWithoutState = "E13",
    /// A replica gives up its state as soon as that is damaged.
    GivesUpBeforeFetching = "E14",
    /// Data that was set aside is deleted without a copy elsewhere.
    SetAsideDeletedUnchecked = "E15",
    /// A repair installs a snapshot without the entries that the replica has applied since.
    RepairWithoutReplay = "E16",
    /// A repaired replica acknowledges the replayed entries to the sender of its snapshot.
    ReplayAcknowledged = "E17",
    /// A deposed leader continues to expire leases by its own clock.
    StaleExpiry = "K1",
    /// A new leader keeps the lease deadlines that it tracked earlier, ignoring renewals at the previous leader.
    LeaseTimeKept = "K3",
    /// A leader expires leases without confirming its leadership.
    UnconfirmedExpiry = "K4",
    /// A leader expires a lease with a leadership confirmation from before the lease's deadline.
    OldConfirmation = "K5",
    /// A lock is granted without rechecking that its key still exists.
    LockWithoutRecheck = "K2",
    /// A partition gets a copy of a lease that group 0 has not recorded for it.
    CopyWithoutNote = "K6",
    /// A partition forgets the number up to which it has seen leases end.
    EndForgotten = "K7",
    /// The end of a lease removes any lease with its id in a partition, even a later one.
    EndById = "K8",
    /// A lease is removed in group 0 while some of its partitions have not seen its end.
    RemovedTooSoon = "K9",
    /// A partition without a local replica counts as having ended a lease.
    AbsentPartitionEnded = "K10",
    /// The end of a lease waits for the locks of a stalled transaction, and all later requests wait behind it.
    EndWaitsForStalled = "K11",
    /// The end of a lease that takes no locks deletes keys that an open transaction uses.
    EndIgnoresLocks = "K12",
    /// The keys that a joint end locks are listed while the copies still accept keys.
    ListedWithoutSeal = "K13",
    /// That list is used although an open transaction may attach a key.
    ListIgnoresTransactions = "K14",
    /// The end of a lease ignores the limit that a leader with little memory has stored.
    EndLimitIgnored = "K15",
    /// An abandoned call for a lock deletes its key although a later call with the same lease has adopted it.
    AdoptedEntryDeleted = "K16",
    /// A member tells a worker that its report does not count, while another member may still commit it.
    RefusalBeforeRelease = "K17",
    /// A leader reports the lease of a put as missing without confirming its leadership.
    UnconfirmedNotFound = "K18",
    /// The keys of a closing lease are reported as deleted before its partitions have applied the end.
    DeletedTooSoon = "K19",
    /// A replica that has yet to receive the copy of a lease counts as having applied its end.
    MissingCopyEnded = "K20",
    /// A renewal does not wait for a grant or a revocation that only a follower has committed.
    RenewalAtLeaderCommit = "K21",
    /// A worker pool adopts the runs that it remembers, although their workers have moved to another pool.
    StaleAdoption = "K30",
    /// A task of a queue that is to be retried does not get the key by which workers find it.
    RetryNotQueued = "K31",
    /// The result of a queue's task is committed although its run has ended.
    CommitWithoutToken = "K32",
    /// A run that its worker's stop has interrupted uses up an attempt.
    InterruptionUsesAttempt = "K33",
    /// A worker gets any number of tasks whose last run was lost.
    LostTasksRunTogether = "K34",
    /// A worker whose runs keep failing gets as many tasks as any other.
    FailingWorkerNotSlowed = "K35",
    /// The failed tasks of a queue expire.
    FailedTasksExpire = "K36",
    /// The key of a shared claim is deleted when the first of its runs ends.
    SharedClaimClosedEarly = "K37",
    /// A partition rule is decided without being announced to the partitions.
    RuleNotAnnounced = "R1",
    /// A remote write whose outcome is unknown is reported as not applied.
    LostWriteNotApplied = "V1",
    /// A read with bounded staleness uses the local state, however old.
    AgeIgnored = "L1",
    /// A read of a session uses the local state, whatever revision the client has seen.
    SessionIgnored = "L2",
    /// A recent read barrier of one partition counts for all.
    OneConfirmsAll = "L3",
    /// A read barrier that has passed an open transaction counts for all keys.
    KeysCompleteAll = "L4",
    /// After a read has passed an open transaction, an eventual read of its keys returns an older revision.
    PassedRevisionForgotten = "L5",
    /// A read barrier that has passed an open transaction makes the state before that transaction count as recent.
    KeysConfirmAll = "L6",
    /// A write that is acknowledged after a split of its partition sets no lower bound for reads of the targets.
    RetiredBoundLost = "L7",
    /// A member that acknowledges a revocation assumes that its own replicas have applied the end.
    LocalEndAssumed = "L8",
    /// A partition is missing from a merge: a remote read omits the partitions of a holder that fails.
    PartitionMissing = "V2",
    /// A member that misses its pings keeps its calls and forwarded writes until they time out.
    SilentPeerTrusted = "V3",
    /// A member counts as silent while it is not its turn to be pinged.
    UnpingedPeerSuspected = "V5",
    /// A holder that is cut off from its leader keeps its rank, because it still replies.
    LeaderlessHolderKept = "V6",
    /// A new connection to a silent member makes it count as reachable.
    ConnectionEndsSuspicion = "V7",
    /// A call keeps waiting at a holder that has lost its leader.
    LeaderlessCallWaits = "V8",
    /// A holder that finds no leader for one partition loses its rank in those that it leads.
    RefusalDemotesLeader = "V9",
    /// A holder serves a linearizable read that was authorized by outdated users and roles.
    OldUsersRead = "V4",
    /// The cluster version is raised although some members have not announced support for it.
    SilentMembersAgree = "U1",
    /// A majority raises the cluster version although the cluster has served clients.
    UsedClusterRaised = "U2",
    /// A leader serves before it has applied the raise to the baseline version.
    ServesBelowBaseline = "U3",
    /// A new revision oracle issues revisions before its epoch start is applied.
    ClockBeforeEpochStart = "T1",
    /// The revision oracle responds without confirming its leadership with a quorum.
    ClockWithoutProof = "T2",
    /// Revisions are issued from a window whose entry is not committed.
    WindowNotDurable = "T3",
    /// A deposed revision oracle issues revisions from its successor's window.
    WindowOfAnother = "T4",
    /// Revisions that were asked for in one ballot are used in a later one of the same node.
    RevisionsKept = "T5",
    /// Only the first command of a round gets a revision from the oracle; the others count up from it.
    OneRevisionPerRound = "T6",
    /// A partition's new leader asks for revisions before its epoch start is applied.
    RequestBeforeEpochStart = "T7",
    /// The end of a partition's log is reported without confirming leadership with a quorum.
    SettleWithoutProof = "T8",
    /// A settle request is served by a confirmation from before it was sent.
    SettleOldProof = "T9",
    /// The end of a partition's log is reported while revisions for it are in flight.
    SettleIgnoresRequests = "T10",
    /// The commit index is reported as the end of a partition's log.
    SettleAtCommit = "T11",
    /// A read queries the revision oracle and the partitions concurrently.
    ReadInParallel = "T12",
    /// A read of several partitions does not check their compaction floors in the view that it reads.
    FloorUnread = "T13",
    /// A restored cluster continues from the revision of its snapshot, without a bump.
    RestoreWithoutBump = "T14",
    /// Quiesced replicas do not wake when their node loses contact with another.
    QuiescedForEver = "T15",
    /// A follower woken by a third node does not notify its quiesced leader.
    AwakeUnreported = "T16",
    /// The revision oracle continues to use its windows beyond the first reservation that it has proposed.
    WindowPastReservation = "T17",
    /// A read relies on grants although its replica was last settled under an earlier leader of the revision oracle.
    EarlierEpochTrusted = "T18",
    /// The switch of a split does not start a new epoch of grants.
    SwitchKeepsEpoch = "T19",
    /// Revisions that were requested without naming a partition count for none.
    UnnamedGrantIgnored = "T20",
    /// The revision oracle records the first revision of a grant instead of the last.
    GrantAtFirstRevision = "T21",
    /// A read of a range waits only for the open transactions that may write its first key.
    ReadChecksFirstKey = "T22",
    /// A partition counts as idle by the grants of the current epoch alone.
    IdleSinceEarlierEpoch = "T23",
    /// A partition counts as idle although a partition that the member does not know yet has a newer grant.
    IdleDespiteSuccessor = "T24",
    /// A request for revisions is abandoned as soon as its response is overdue.
    OverdueRequestAbandoned = "T25",
    /// A voter confirms the oracle's leader although it has promised another ballot.
    PromiseOfAnyBallot = "T26",
    /// A promise that was reported for one request to the oracle also counts for later ones.
    PromiseOfEarlierRequest = "T27",
    /// A requester counts promises among the voters that it knows, instead of those of the oracle's leader.
    VotersOfRequester = "T28",
    /// A requester counts only the incoming voters of a joint membership.
    OutgoingVotersIgnored = "T29",
    /// A partition uses revisions that are below those of its preceding request.
    DescendingResponseUsed = "T30",
    /// The end of a log is reported as soon as the oldest request for revisions has its response.
    SettleAfterOldestRequest = "T31",
    /// The end of a transaction is appended as soon as the oldest request for revisions has its response.
    EndAfterOldestRequest = "T32",
    /// A holder serves the revision of a call by the grants that its own node knows.
    HolderUsesOwnGrants = "T33",
    /// A transaction gets a revision before all its participants have named it.
    OrderedWithoutAll = "T34",
    /// The revision of a transaction counts as a grant of only the participant that named it last.
    GrantToLastNamer = "T35",
    /// A leader uses the revision of a transaction although no request that named it was confirmed.
    OrderUnconfirmed = "T36",
    /// The named transactions of a leader stay valid in its next ballot.
    NamesKept = "T37",
    /// A leader uses the revision of a transaction although it has received a higher one.
    DescendingOrderUsed = "T38",
    /// A leader with named transactions reports the end of its log without another request.
    SettleIgnoresNames = "T39",
    /// A snapshot of several partitions contains values that were written after its revision.
    SavedAfterRevision = "B1",
    /// A backup that is started without `--retention` replaces the archive's retention with the default.
    ForgottenRetention = "B2",
    /// A backup applies the retention by its own clock, although the cluster's disagrees.
    UncheckedClock = "B3",
    /// A cluster that has compacted the archive's last revision counts as continuing it.
    CompactionAsContinuity = "B4",
    /// A range that is read locks its first key alone.
    RangeLocksFirstKey = "X2",
    /// What a transaction has only read is unlocked as soon as it has prepared.
    ReadLocksUntilVote = "X3",
    /// Locks are released when the end of a transaction is appended, although a later entry may survive without it.
    UnlockedAtAppend = "X4",
    /// The end of a transaction is appended while revisions are in flight.
    EndOvertakesRevisions = "X8",
    /// Recovery proposes an abort without asking what was accepted.
    BlindRecovery = "X9",
    /// Recovery aborts without consulting any group.
    LoneAbort = "X10",
    /// Recovery asks a participant whether it has prepared, and does not keep it from doing so later.
    VetoWithoutMark = "X11",
    /// A participant that already knows a transaction does not respond to a repeated prepare.
    SilentAboutKnown = "X12",
    /// A transaction is forgotten when the first participant has finished.
    ForgottenEarly = "X13",
    /// Late entries for a forgotten transaction are not refused.
    NoFloor = "X14",
    /// A read does not wait for prepared writes.
    ReadPastPrepared = "X15",
    /// A watch does not wait for prepared writes.
    WatchPastPrepared = "X16",
    /// The end of one attempt of a transaction releases the locks of another attempt.
    EndOfAnotherTry = "X17",
    /// A retried transaction reads again only in the partitions where its first attempt had not prepared.
    RetryKeepsReads = "X18",
    /// A transaction keeps its locks while its coordinator sends messages, although it receives none.
    DeafCoordinatorTrusted = "X19",
    /// A leader refuses a finished transaction whose vote it does not have in memory.
    FinishedVoteRefused = "X20",
    /// A new leader does not lock the keys of the transactions that prepared before its election.
    LocksNotRebuilt = "X21",
    /// The requests of a batch do not see the writes of the earlier ones.
    BatchIgnoresOwnWrites = "X26",
    /// An ordered transaction commits although its votes have different revisions.
    RevisionsMayDiffer = "X30",
    /// A queued record votes without regard to the earlier ones.
    VoteIgnoresQueue = "X31",
    /// A queued record votes as if no earlier one could abort.
    VoteExpectsNoAbort = "X32",
    /// A veto aborts a queued record that has voted.
    VetoAfterVote = "X33",
    /// A vetoed record stays in the queue, and may still vote.
    VetoLeavesRecord = "X34",
    /// A false compare aborts a transaction whose failure branch has operations.
    EarlyFailureDropsWrites = "X35",
    /// A committed record writes before the earlier conflicting ones.
    FinishOutOfOrder = "X36",
    /// A committed record does not wait for the earlier ones that only read its keys.
    WritePassesReader = "X37",
    /// An ordinary write is applied although it conflicts with a queued record.
    PutPassesQueue = "X38",
    /// A read does not wait for a queued record that has not voted.
    ReadPassesUnvoted = "X39",
    /// A read does not wait for a committed record that has yet to write.
    ReadPassesDecided = "X40",
    /// A store counts as complete beyond a queued record that has not voted.
    WatchPassesUnvoted = "X41",
    /// A response has the pairs of an early vote, although earlier records may change them.
    EarlyPairsReturned = "X42",
    /// The end of a lease does not wait for the queued records that may attach keys to it.
    EndMissesQueuedKeys = "X43",
    /// A transaction is named while another one holds locks in the partition.
    OrderedBesideLocks = "X44",
    /// A coordinator does not report a known revision to the participants that have not voted.
    NoReminder = "X45",
    /// One participant reports all revisions of a transaction as applied.
    RevisionCountedOnce = "X46",
    /// A leader names a transaction however many others conflict with it.
    UnboundedQueue = "X47",
    /// A leader prepares a transaction for which its node has no disk space.
    PrepareIgnoresQuota = "X49",
    /// A settlement reports that a commit has not happened, without preventing it.
    SettlementNotStored = "X50",
    /// A commit record expires without raising the floor of its store.
    RecordFloorNotRaised = "X51",
    /// A settlement does not wait for its own queued transaction.
    SettlePassesQueue = "X52",
    /// A waiting record is examined at every change of a conflicting one.
    WaitsForAnyChange = "X53",
    /// The cursor of an import advances in group 0 before the partitions have applied the changes.
    CursorBeforePartitions = "I1",
    /// An import is finished without noting the partitions that have keys of a lease.
    ImportWithoutNotes = "I2",
    /// The timers of leases run during an import.
    TimersWhileImporting = "I3",
    /// The revision oracle issues revisions during an import.
    RevisionsWhileImporting = "I4",
    /// The revision oracle reports a cursor of an import that is out of date.
    StaleImportCursor = "I5",
    /// The targets of a split are opened while a transaction from before the seal is open.
    OpenedBeforeDrained = "G1",
    /// The copy of a source reaches to the newest write, past an open transaction.
    CopiedPastPrepared = "G2",
    /// A sealed source still serves reads.
    SealedReads = "G3",
    /// A sealed source still votes for transactions.
    SealedPrepares = "G4",
    /// A sealed source still ends leases.
    SealedEndsLeases = "G5",
    /// Imported changes are applied although they do not begin at the store's cursor.
    ImportAtAnyCursor = "G6",
    /// A source is reopened before group 0 has decided the abort.
    ReopenedEarly = "G7",
    /// A source is reopened by the step of another attempt.
    ReopenOfAnyAttempt = "G8",
    /// A lease that is noted for a source is not noted for its targets.
    NotesNotInherited = "G9",
    /// A sealed source advances watches.
    SealedAdvancesWatches = "G10",
    /// The target of a merge is opened as soon as one source is complete.
    MergedFromOneSource = "G11",
    /// Both sources of a merge number the events of a revision from zero.
    MergedEventsCollide = "G12",
    /// The target of a merge gets the lower compaction floor of its sources.
    MergedAtLowerFloor = "G13",
    /// A lease that is noted only for the upper source of a merge is not noted for its target.
    UpperNotesNotInherited = "G14",
    /// The target of a merge continues from the higher of its sources' watch cursors.
    MergedFromHigherCursor = "G15",
    /// A retired group is removed although it has the record of a transaction.
    RemovedWithRecords = "G16",
    /// The target of a split or merge does not inherit the commit records.
    RecordsNotInherited = "G17",
    /// A new revision oracle assumes that the entries of its predecessors have changed no permissions.
    OracleForgetsAuthIndex = "A1",
    /// The fence of a switch does not raise the auth index.
    FenceKeepsAuthIndex = "A3",
    /// A follower may commit a change of permissions before the revision oracle does.
    PermissionsCommittedEarly = "A4",
    /// A login checks the users that its member has applied, without a read index.
    LoginWithoutReadIndex = "A5",
}

// Thread-local, so that concurrent tests do not affect each other. A simulation runs on one thread.
thread_local! {
    static ACTIVE: Cell<Option<Defect>> = const { Cell::new(None) };
}

/// Switches one defect on, or all off, for the code that runs on this thread.
///
/// # Panics
/// If this build cannot have the defect: a run that silently lacked it would give a misleading result.
pub fn plant(defect: Option<Defect>) {
    assert!(IS_AVAILABLE || defect.is_none(), "{defect:?} cannot be planted in a build without debug assertions");
    ACTIVE.set(defect);
}

/// Whether this defect is enabled.
#[must_use]
#[inline]
pub fn planted(defect: Defect) -> bool {
    IS_AVAILABLE && ACTIVE.get() == Some(defect)
}

impl Defect {
    /// The defect with this id, ignoring case.
    #[must_use]
    pub fn from_id(id: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|defect| defect.id().eq_ignore_ascii_case(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_and_round_trip() {
        for defect in Defect::ALL {
            assert_eq!(Defect::from_id(defect.id()), Some(*defect));
        }
    }
}
