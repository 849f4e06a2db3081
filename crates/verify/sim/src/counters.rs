//! Coverage counters: events that should occur in some runs, so that tests can assert that they did.

/// Defines the counters with their names.
macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident = $text:literal),+ $(,)?) => {
        /// An event that should occur in some runs.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Counter {
            $($(#[$doc])* $name),+
        }

        impl Counter {
            /// All variants.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// The name in reports. It is also a key in the output of `sinew sim -w json`, so it must not change.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text),+
                }
            }
        }
    };
}

counters! {
    /// Events processed.
    Events = "events",
    /// Turns of nodes.
    Turns = "turns",
    /// Messages between nodes delivered.
    Delivered = "messages delivered",
    /// Messages lost in transit.
    Dropped = "messages dropped",
    /// Messages delivered twice.
    Duplicated = "messages duplicated",
    /// Messages that overtook others.
    Reordered = "messages reordered",
    /// Messages held by a clogged link.
    Clogged = "messages held",
    /// Old messages delivered again.
    Replayed = "messages replayed",
    /// Connections between nodes established.
    Connected = "connections made",
    /// Connections lost.
    Disconnected = "connections lost",
    /// Elections that ended with a leader.
    Elections = "elections",
    /// Task reports of a job that were accepted.
    TaskReports = "reports of tasks",
    /// Task executions that were repeated because their worker was lost.
    TasksLost = "runs of tasks lost",
    /// Batches made durable.
    Syncs = "log syncs",
    /// Members that reached a higher cluster version.
    VersionsReached = "cluster levels reached",
    /// Clusters whose group 0 reached the latest version.
    ClustersRaised = "clusters raised to the latest version",
    /// Upgraded members that restarted with the previous release.
    Rollbacks = "rollbacks",
    /// Members that had to be upgraded again, because their leader raised the version just after their rollback.
    LateRollbacks = "rollbacks overtaken by a raise",
    /// Requests that waited until their node had reached the baseline version.
    RequestsHeld = "requests held until a node was ready",
    /// Batches of commands applied.
    Applies = "apply batches",
    /// Commands decided.
    Decided = "commands decided",
    /// Engine checkpoints.
    Checkpoints = "checkpoints",
    /// Logs compacted.
    LogCompactions = "log compactions",
    /// Log suffixes truncated.
    Truncations = "log truncations",
    /// Entries read back for a follower that lags.
    Loads = "log reads for followers",
    /// Snapshots opened by a leader.
    SnapshotsSent = "snapshots begun",
    /// Snapshots installed.
    SnapshotsInstalled = "snapshots installed",
    /// Batches that a node applied while it installed a snapshot of another group.
    AppliesInInstalls = "batches applied during installations",
    /// Crashes injected just before or after a snapshot replaced the rows of its group.
    CrashesInInstalls = "crashes inside installations",
    /// Node starts with existing data.
    Recoveries = "recoveries",
    /// Starts that truncated a torn tail.
    TornTails = "torn tails cut",
    /// Starts that were refused because of damage.
    Refusals = "damaged starts refused",
    /// Nodes that have replaced a damaged state.
    Repairs = "damaged states repaired",
    /// Snapshots to which a damaged replica has applied its log before it installed them.
    RepairsWithReplay = "repairs with a replay",
    /// Nodes whose damage the operator has recovered after the healing, because no other node could repair it.
    OfflineRecoveries = "offline recoveries",
    /// Starts that the simulator prevented, because the damage is undetectable and therefore outside the fault model.
    UndetectableDamage = "undetectable damage kept out",
    /// Nodes that stopped on a fault while running.
    Stopped = "nodes stopped by a fault",
    /// Nodes that were refused because they had lost their data.
    WipedNodesRefused = "forgetful nodes turned away",
    /// Nodes that were refused because they had an old copy of their data.
    OldCopies = "old copies turned away",
    /// Recoveries of a cluster from the copy of one disk.
    LastMembers = "recoveries from one member",
    /// Disk copies that were crashed and compared with the durability ledger.
    Audits = "durability audits",
    /// Durability promises that were checked when they were sent.
    PromisesChecked = "promises checked",
    /// State hashes compared between nodes.
    HashesCompared = "state hashes compared",
    /// Client operations completed before the first fault.
    DoneBefore = "operations done before faults",
    /// Client operations completed between the first fault and the healing.
    DoneDuring = "operations done during faults",
    /// Client operations completed after the healing.
    DoneAfter = "operations done after faults",
    /// Operations that were certainly not applied.
    NotApplied = "operations not done",
    /// Operations of unknown outcome.
    Unknown = "operations of unknown outcome",
    /// Writes acknowledged.
    Writes = "writes acknowledged",
    /// Linearizable reads served.
    Reads = "linearizable reads",
    /// Reads of several partitions at one revision.
    CrossPartitionReads = "reads over partitions",
    /// Read barriers that passed an open transaction on other keys.
    ReadsPastTransactions = "reads past open transactions",
    /// Snapshots that were saved, restored, started and compared.
    Backups = "backups restored",
    /// Snapshots that were saved while a cross-partition transaction was open.
    BackupsInTransactions = "backups with an open transaction",
    /// Snapshots that were merged from the pages of holders.
    RemoteBackups = "snapshots merged from the pages of holders",
    /// Reads of a single partition in a partitioned cluster.
    SinglePartitionReads = "reads of one partition",
    /// Cross-partition transactions committed.
    CrossPartitionWrites = "transactions over partitions",
    /// Transactions with locks whose commit the stored logs had decided.
    StoredDecisions = "stored transactions that were decided",
    /// The other ones that were committed.
    StoredCommits = "stored transactions committed by recovery",
    /// Those that were aborted, or of which no entry survived.
    StoredAborts = "stored transactions aborted",
    /// Prepares that waited for earlier records in the state machine.
    QueuedPrepares = "prepares that waited in a queue",
    /// Committed records that waited for earlier ones before they wrote.
    QueuedCommits = "commits that waited in a queue",
    /// Ends of leases that waited for earlier records.
    QueuedLeaseEnds = "ends of leases that waited in a queue",
    /// Writes to one partition that conflicted with a record, and committed as transactions.
    QueuedWrites = "writes repeated as transactions",
    /// Votes that lacked pairs of the response.
    IncompleteVotes = "incomplete votes",
    /// Transactions whose votes lacked the pairs for the response.
    ResponsesRead = "responses read after the commit",
    /// A measure of the state machine's work, which takes no simulated time.
    FruitlessExaminations = "examinations that left a queued record waiting",
    /// Read barriers for watches that did not wait for a blocked transaction.
    FeedsPassedTransactions = "barriers of watches that passed open transactions",
    /// Votes whose false compare ended a transaction at once.
    EarlyFailures = "transactions that failed early",
    /// Revisions from the revision oracle that were checked when a partition's leader used them.
    RevisionsChecked = "revisions of the clock judged",
    /// Serializable reads served.
    LocalReads = "serializable reads",
    /// Session reads served without a read barrier.
    SessionReads = "local reads of a session",
    /// Bounded-staleness reads served without a read barrier.
    BoundedReads = "local reads with bounded staleness",
    /// Transactions whose comparison failed.
    Conflicts = "transaction conflicts",
    /// Compactions of history acknowledged.
    Compactions = "history compactions",
    /// Batches of compacted history deleted.
    Sweeps = "history sweeps",
    /// Reads of a compacted or future revision.
    RevisionRefused = "reads of revisions refused",
    /// Leases renewed.
    LeasesRenewed = "leases renewed",
    /// Renewals of leases that had already ended.
    LeasesNotFound = "renewals too late",
    /// Commands that were forwarded to the leader, and checked.
    Forwards = "commands forwarded",
    /// Leases that expired.
    LeasesExpired = "leases expired",
    /// Lease expirations proposed by a leader that a quorum had confirmed after the deadline.
    EndsConfirmed = "ends of leases confirmed",
    /// Leases copied to a partition for a write.
    LeasesCopied = "leases made known to partitions",
    /// Partition rules that took effect.
    RulesAdded = "partition rules added",
    /// Partition rules that were refused or dropped.
    RulesRefused = "partition rules refused",
    /// Writes that a partition rejected because they were routed by outdated rules.
    WritesRerouted = "writes routed again",
    /// Reads that reached a remote partition.
    RemoteReads = "remote reads",
    /// Remote calls whose response reached the caller.
    CallsServed = "remote calls served",
    /// Remote calls to which the holder replied with an error.
    CallsFailed = "remote calls failed",
    /// Remote calls for which there was no connection.
    CallsNotSent = "remote calls not sent",
    /// Remote calls that were sent and got no reply.
    CallsLost = "remote calls lost",
    /// Requests that reached a node that holds no partition.
    RequestsWithoutReplicas = "requests at nodes without partitions",
    /// Cross-partition transactions committed by a node that lacks a participant.
    AbsentTransactions = "transactions over absent partitions",
    /// Leases that were ended by a leader that lacks a partition in which they had keys.
    AbsentLeaseEnds = "leases ended in absent partitions",
    /// Events that a node delivered to watches from a partition that it lacks.
    AbsentWatchEvents = "events watched in absent partitions",
    /// Locks granted by a node that lacks their partition.
    AbsentLocks = "locks granted in absent partitions",
    /// Snapshots saved by a node that lacks a partition.
    AbsentBackups = "backups of absent partitions",
    /// Keys that were deleted with their leases in a partitioned cluster.
    KeysEnded = "keys gone with leases over partitions",
    /// Locks granted.
    LocksGranted = "locks granted",
    /// Checks of a lock's queue that found an earlier contender.
    LockWaits = "waits for locks",
    /// Contenders whose lease ended before or while they were queued.
    LocksLost = "locks lost with a lease",
    /// Writes applied under a fencing token.
    GuardedWrites = "guarded writes done",
    /// Writes refused because their fencing token was invalid.
    GuardedWritesRefused = "guarded writes refused",
    /// Events that watches delivered.
    WatchEvents = "events watched",
    /// Progress notifications sent to watches.
    WatchProgress = "progress told to watches",
    /// Watches that were cancelled because their history was compacted.
    WatchesCompacted = "watches ended by compaction",
    /// Pages of history read for watches.
    WatchPages = "pages of history watched",
    /// Watch streams that broke and were resumed.
    WatchStreamsLost = "watch streams lost",
    /// Leadership transfers completed on request.
    Transfers = "leaderships handed over",
    /// Memberships with two sets of voters that came into effect.
    JointMemberships = "joint memberships",
    /// New members that became voters.
    MembersJoined = "members joined",
    /// Members removed.
    MembersRemoved = "members removed",
    /// Removed nodes that learned of their removal and stopped.
    RemovedNodesStopped = "removed nodes that stood down",
    /// Times that a node asked its peers about an unknown member that had connected.
    UnknownPeers = "new members asked about",
    /// Unknown nodes that a member accepted because they knew its incarnation.
    ReferredPeers = "new members accepted by referral",
    /// Client operations served by members that joined later.
    DoneByJoined = "operations done by new members",
    /// Changes of the topology.
    Topologies = "topologies committed",
    /// Replicas that a running node created.
    ReplicasCreated = "replicas created",
    /// Replicas created on a node that had deleted one of the same partition.
    ReplicasReturned = "replicas returned to a node",
    /// Replicas that a running node deleted.
    ReplicasDeleted = "replicas deleted",
    /// Nodes that were silent for the grace period.
    NodesDeclaredDead = "nodes declared dead",
    /// Partitions that were founded again after the loss of their majority.
    PartitionsRecovered = "partitions recovered",
    /// Zones whose machines all lost power.
    ZonesLost = "zones lost",
    /// Tasks of the administrator that were refused until it skipped them.
    TasksSkipped = "administrative tasks skipped",
    /// Crashes at [`MoveStep::OrderLearner`](crate::MoveStep::OrderLearner).
    CrashesOrderingLearners = "crashes while ordering a learner",
    /// Crashes at [`MoveStep::OrderVoters`](crate::MoveStep::OrderVoters).
    CrashesOrderingVoters = "crashes while ordering voters",
    /// Crashes at [`MoveStep::OrderRemoval`](crate::MoveStep::OrderRemoval).
    CrashesOrderingRemovals = "crashes while ordering a removal",
    /// Crashes at [`MoveStep::AddLearner`](crate::MoveStep::AddLearner).
    CrashesAddingLearners = "crashes while adding a learner",
    /// Crashes at [`MoveStep::ChangeVoters`](crate::MoveStep::ChangeVoters).
    CrashesChangingVoters = "crashes while changing voters",
    /// Crashes at [`MoveStep::RemoveReplica`](crate::MoveStep::RemoveReplica).
    CrashesRemovingReplicas = "crashes while removing a replica",
    /// Crashes at [`MoveStep::ChangeMetaVoters`](crate::MoveStep::ChangeMetaVoters).
    CrashesChangingMetaVoters = "crashes while changing the voters of group 0",
    /// Crashes at [`MoveStep::BeforeListing`](crate::MoveStep::BeforeListing).
    CrashesBeforeListing = "crashes before listing a replica",
    /// Crashes at [`MoveStep::AfterListing`](crate::MoveStep::AfterListing).
    CrashesAfterListing = "crashes after listing a replica",
    /// Crashes at [`MoveStep::BeforeUnlisting`](crate::MoveStep::BeforeUnlisting).
    CrashesBeforeUnlisting = "crashes before unlisting a replica",
    /// Crashes at [`MoveStep::AfterUnlisting`](crate::MoveStep::AfterUnlisting).
    CrashesAfterUnlisting = "crashes after unlisting a replica",
    /// Crashes at [`MoveStep::AfterLogDeletion`](crate::MoveStep::AfterLogDeletion).
    CrashesAfterLogDeletion = "crashes after deleting a log",
    /// Splits of group 0, which turn one partition into several.
    SplitsOfOne = "splits of the only partition",
    /// Splits of one of several partitions.
    SplitsOfSeveral = "splits of one of several partitions",
    /// Splits that spread one directory.
    SplitsByRule = "splits by rule",
    /// Splits into key ranges.
    SplitsAtKeys = "splits at keys",
    /// Merges of two ranges.
    Merges = "merges",
    /// Splits that the planner has chosen.
    AutomaticSplits = "automatic splits",
    /// Merges that the planner has chosen.
    AutomaticMerges = "automatic merges",
    /// Sources of splits and merges whose replicas were deleted.
    GroupsRemoved = "retired groups removed",
    /// Attempts at a split that were aborted or cancelled.
    SplitsAborted = "splits aborted",
    /// Sealed sources that served clients again after an abort.
    SourcesReopened = "sealed sources reopened",
    /// Transactions that committed in a source after its seal.
    DrainedCommits = "commits after a seal",
    /// Events in the targets of splits that were compared with their source.
    SplitEventsCompared = "events of splits compared",
    /// Growths that the operator cancelled.
    GrowthsCancelled = "growths cancelled",
    /// Growths that had stopped after too many failures, and were resumed.
    GrowthsResumed = "growths resumed",
    /// Crashes at [`SplitStep::Planned`](crate::SplitStep::Planned).
    CopierCrashesPlanned = "crashes of the copier after the planning of a split",
    /// Crashes at [`SplitStep::Begun`](crate::SplitStep::Begun).
    CopierCrashesBegun = "crashes of the copier after beginning a split",
    /// Crashes at [`SplitStep::Receiving`](crate::SplitStep::Receiving).
    CopierCrashesReceiving = "crashes of the copier after preparing the targets",
    /// Crashes at [`SplitStep::Copied`](crate::SplitStep::Copied).
    CopierCrashesCopied = "crashes of the copier after copying a page",
    /// Crashes at [`SplitStep::Sealed`](crate::SplitStep::Sealed).
    CopierCrashesSealed = "crashes of the copier after the seal",
    /// Crashes at [`SplitStep::Opened`](crate::SplitStep::Opened).
    CopierCrashesOpened = "crashes of the copier after opening the targets",
    /// Crashes at [`SplitStep::Switched`](crate::SplitStep::Switched).
    CopierCrashesSwitched = "crashes of the copier after the switch",
    /// Crashes at [`SplitStep::Aborted`](crate::SplitStep::Aborted).
    CopierCrashesAborted = "crashes of the copier after the abort",
    /// Revisions that standbys had imported when they were finished.
    ImportedRevisions = "revisions imported",
    /// Steps of imports whose importer crashed while their procedure ran.
    ImportsInterrupted = "steps of imports interrupted",
    /// Reads that a standby served.
    StandbyReads = "reads of a standby",
    /// Permissions and roles that the operator revoked.
    PermissionsRevoked = "permissions revoked",
    /// Fences for a switch that the operator set.
    FencesSet = "fences set",
    /// Logins at another node than the one that had just acknowledged a revocation or a fence.
    OvertakingLogins = "logins after restrictions",
    /// Crashes of the leader of group 0 while it replicated a revocation or a fence.
    CrashesInRestrictions = "crashes during revocations and fences",
    /// Writes that the leader of a partition refused because their authorization was outdated.
    WritesOutdated = "writes with outdated authorizations",
    /// Writes that failed because of a missing permission or the fence.
    WritesForbidden = "writes forbidden",
    /// Seconds of healthy periods in which progress was monitored.
    WatchedSeconds = "seconds watched for progress",
}

/// All counters of a run, or of a batch of runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Counters([u64; Counter::ALL.len()]);

impl Default for Counters {
    fn default() -> Self {
        Self([0; Counter::ALL.len()])
    }
}

impl Counters {
    /// Increments a counter.
    pub(crate) fn count(&mut self, counter: Counter) {
        self.add(counter, 1);
    }

    /// Adds `number` to a counter.
    pub(crate) fn add(&mut self, counter: Counter, number: u64) {
        self.0[counter as usize] += number;
    }

    /// The value of a counter.
    #[must_use]
    pub const fn get(&self, counter: Counter) -> u64 {
        self.0[counter as usize]
    }

    /// Adds the counters of another run.
    pub fn merge(&mut self, other: &Self) {
        for (mine, theirs) in self.0.iter_mut().zip(&other.0) {
            *mine += theirs;
        }
    }
}
