//! The situations that the searches and walks must reach.

use crate::breadth::situations;

situations! {
    /// A record votes although an earlier one conflicts with it.
    EarlyVote,
    /// A record votes because of an entry about another one.
    DelayedVote,
    /// A committed record waits to write.
    DelayedWrite,
    /// An entry releases more records than it may execute.
    Paused,
    /// An ordered prepare waits at its leader, behind a stalled record.
    KeptOut,
    /// A vote lacks pairs.
    IncompleteVote,
    /// A complete vote reaches the coordinator without the pairs that the response needs.
    ReadsMissing,
    /// A false compare removes operations from a record.
    Narrowed,
    /// A client gets its response from one false compare.
    EarlyFailure,
    /// A transaction is rejected by its operations.
    Rejected,
    /// One is rejected because it reads a compacted revision.
    Compacted,
    /// A compaction is applied while a record waits.
    CompactedWhileBlocked,
    /// An ordinary write conflicts, and joins the queue.
    Conflict,
    /// Two participants have prepared at different revisions.
    RevisionsDiffer,
    /// A leader vetoes because it has missed the revision.
    MissedRevision,
    /// A veto aborts a queued record.
    VetoedInQueue,
    /// A recovery commits.
    RecoveryCommits,
    /// A recovery aborts.
    RecoveryAborts,
    /// A recovery is preempted by another one.
    RecoveryOutbid,
    /// A coordinator aborts without a decision of any group, which only three-phase commit does.
    AbortedAlone,
    /// A leader resolves a transaction whose coordinator is gone.
    Abandoned,
    /// A partition must have a transaction finished elsewhere before it forgets it.
    FinishedToForget,
    /// A partition forgets a transaction.
    Forgotten,
    /// A coordinator or a recovery cannot determine the outcome.
    Unknown,
    /// A coordinator finds a group removed.
    FoundRemoved,
    /// A record is open when another partition loses its quorum.
    OpenAtOutage,
    /// An election loses an entry, and keeps a later one.
    Gap,
    /// A leader is elected while a record waits.
    ElectedWhileBlocked,
    /// A request arrives for a transaction that may have been forgotten.
    Late,
    /// A queued end of leases waits for an earlier record.
    EndWaits,
    /// A plain end skips a lease that a record uses.
    EndSkipped,
    /// A put is rejected because its lease is about to end.
    LeaseSealed,
    /// A record writes in a sealed source.
    WriteAfterSeal,
    /// A record that was queued before the seal votes after it.
    VoteAfterSeal,
    /// A prepare with locks arrives while ordered transactions are there.
    LocksMeetQueue,
    /// An ordered prepare arrives while a transaction with locks is there.
    QueueMeetsLocks,
    /// A write waits for a record with locks.
    WaitsForLocks,
    /// Such a record commits.
    LocksCommit,
    /// One aborts.
    LocksAbort,
    /// Its outcome waits for the revision of a write.
    OutcomeWaits,
    /// Salvaged replicas have a record that waits.
    SalvagedBlocked,
    /// They are read at an earlier revision, because one lacks a vote.
    SalvagedTorn,
    /// A refounded replica has a record that waits.
    RefoundedBlocked,
}
