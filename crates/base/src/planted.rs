//! Defects planted on purpose, one at a time, to show that each of our checks can fail.
//!
//! Invariant: without the build feature `planted`, [`planted`] is `false` at compile time, and an optimized build
//! without debug assertions cannot have the feature. The code of a defect stands beside the correct code, always behind
//! a call of [`planted`].

#[cfg(all(feature = "planted", not(debug_assertions)))]
compile_error!("the feature `planted` is for builds with debug assertions: it must never be in a released binary");

/// Defines the defects with their ids and descriptions.
macro_rules! defects {
    ($($(#[$doc:meta])* $name:ident = $id:literal),+ $(,)?) => {
        /// What can be broken. The letters: C the shared kernel, P Multi-Paxos, Z Zab, H Paxos-Raft, S storage,
        /// W watches, K leases and locks, L consistency levels, U upgrades, T the clock of several partitions, X
        /// transactions over them, M the multi-version store, B backups.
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
    /// A vote is answered before it is durable.
    EarlyVote = "C2",
    /// A restarted replica forgets its vote in the promised ballot.
    ForgottenVote = "C3",
    /// An append is acknowledged before it is durable.
    EarlyAppendAck = "C4",
    /// A stale append cuts off a suffix that matches.
    TruncateMatching = "C5",
    /// A rejection moves the leader's idea of what a follower holds.
    MatchOnReject = "C6",
    /// A follower commits what the leader says up to its own last entry, verified or not.
    CommitUnverified = "C7",
    /// Logs are compared by length before their last stamp.
    LengthBeforeStamp = "C8",
    /// Half of the members is taken for a quorum.
    HalfQuorum = "C9",
    /// A membership change begins while another is under way.
    OverlappingChange = "C10",
    /// In a joint membership the new members decide alone.
    NewQuorumOnly = "C11",
    /// A learner counts towards the quorum.
    LearnerVotes = "C12",
    /// A leader that was removed goes on counting itself.
    RemovedCounts = "C13",
    /// A snapshot is installed over newer applied state.
    SnapshotRollback = "C14",
    /// A snapshot carries no membership.
    SnapshotWithoutMembership = "C15",
    /// The applied position is written in another step than the state.
    MarkApart = "C16",
    /// After a restart entries are applied a second time.
    ApplyTwice = "C17",
    /// A new leader serves reads before an entry of its own ballot is committed.
    EarlyRead = "C18",
    /// A confirmation from before a read was asked for satisfies it.
    LateConfirmation = "C19",
    /// A follower's question confirms the reads of others, which may have begun after it left.
    QuestionForAll = "C24",
    /// The clock that a node is given follows the wall clock, jumps and all.
    WallClock = "C23",
    /// Pre-votes are counted as votes.
    PreVotesCount = "C21",
    /// Ticks wait for the disk, so a leader whose disk stalls never steps down.
    TicksWaitForDisk = "C22",
    /// A new leader takes some other value than the one with the highest stamp of a slot.
    IgnoreHighestStamp = "P1",
    /// A restarted candidate uses a ballot again.
    BallotReused = "P2",
    /// A slot of the suffix that was chosen is filled with nothing.
    NoOpFill = "P3",
    /// Votes are taken for slots about which they say nothing.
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
    /// What was chosen under the accepted ballot is not looked at by the election.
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
    /// A recovery takes what the log says is decided, and forgets what follows it.
    LogEndForgotten = "S8",
    /// A member is listened to from an old copy of its data.
    OldCopyTrusted = "S9",
    /// A count at a past revision ignores what was written after a transaction that is still open.
    CountStopsAtPrepared = "M1",
    /// A watch that starts at the compaction floor does not get the floor's own events.
    WatchFloorLost = "W1",
    /// A watch that read history ahead of what its node has handed out gets the same events again.
    WatchHistoryTwice = "W2",
    /// Progress is told before the events it speaks of.
    WatchEarlyProgress = "W3",
    /// A watch that falls behind goes on with the present.
    WatchStarved = "W4",
    /// A watch of the future gets older events.
    WatchStartIgnored = "W5",
    /// A watch over several partitions gets what is not settled.
    WatchUnsettled = "W6",
    /// A watch over several partitions gets, of a revision with changes in some of them, those of one alone.
    WatchRevisionSplit = "W7",
    /// Progress speaks of the newest revision that is known, without asking the other partitions.
    WatchProgressUnsettled = "W8",
    /// A watch waits for partitions in which none of its keys lie.
    WatchWaitsForAll = "W9",
    /// A leader of the past goes on ending leases by its own clock.
    StaleExpiry = "K1",
    /// A new leader goes on with the time that it counted for leases before, without the renewals of the last one.
    LeaseTimeKept = "K3",
    /// A leader ends leases without asking whether it still leads.
    UnconfirmedExpiry = "K4",
    /// A leader asks whether it still leads before the time of a lease is up, and ends the lease on that word.
    OldConfirmation = "K5",
    /// A lock is granted without looking again whether its key is still there.
    LockWithoutRecheck = "K2",
    /// A partition gets a copy of a lease that group 0 has not noted for it.
    CopyWithoutNote = "K6",
    /// A partition forgets up to which number it has seen leases end.
    EndForgotten = "K7",
    /// The end of a lease hits whatever has its id in a partition, a later lease, too.
    EndById = "K8",
    /// A lease is removed in group 0 while some of its partitions have not seen its end.
    RemovedTooSoon = "K9",
    /// A read with bounded staleness uses the local state, however old.
    AgeIgnored = "L1",
    /// A read of a session uses the local state, whatever revision the client has seen.
    SessionIgnored = "L2",
    /// A recent read barrier of one partition counts for all.
    OneConfirmsAll = "L3",
    /// The cluster level is raised although members did not say that they understand it.
    SilentMembersAgree = "U1",
    /// The clock's new leader gives revisions out before its epoch start is applied.
    ClockBeforeEpochStart = "T1",
    /// The clock answers without asking a quorum whether it still leads.
    ClockWithoutProof = "T2",
    /// Revisions are given out of a window whose entry is not decided.
    WindowNotDurable = "T3",
    /// A leader of the past gives revisions out of its successor's window.
    WindowOfAnother = "T4",
    /// Revisions that were asked for in one ballot are used in a later one of the same node.
    RevisionsKept = "T5",
    /// Only the first command of a round gets a revision from the clock; those behind it are counted on from there.
    OneRevisionPerRound = "T6",
    /// A partition's new leader asks for revisions before its epoch start is applied.
    AskBeforeEpochStart = "T7",
    /// The end of a partition's log is told without asking a quorum who leads.
    SettleWithoutProof = "T8",
    /// A confirmation from before a question was asked serves it.
    SettleOldProof = "T9",
    /// The end of a partition's log is told while revisions are under way for it.
    SettleIgnoresAsks = "T10",
    /// The commit index is told for the end of a partition's log.
    SettleAtCommit = "T11",
    /// A read asks the clock and the partitions at the same time.
    ReadInParallel = "T12",
    /// A read of several partitions does not look at their compaction floors in the view that it reads.
    FloorUnread = "T13",
    /// A restored cluster counts on from the revision of its snapshot.
    RestoreWithoutBump = "T14",
    /// Quiesced replicas do not wake when their node loses contact with another.
    QuiescedForEver = "T15",
    /// A follower that a third node wakes does not tell its quiesced leader.
    AwakeUnreported = "T16",
    /// The clock goes on using its windows beyond the first reservation that it has proposed.
    WindowPastReservation = "T17",
    /// A snapshot of several partitions contains values that were written after its revision.
    SavedAfterRevision = "B1",
    /// A request asks for its revision first, and waits for its locks then.
    RevisionBeforeLocks = "X1",
    /// A range that is read locks its first key alone.
    RangeLocksFirstKey = "X2",
    /// What a transaction has only read is unlocked as soon as it has prepared.
    ReadLocksUntilVote = "X3",
    /// Locks go when the end of a transaction is appended, not when it is applied.
    UnlockedAtAppend = "X4",
    /// Who waits for a lock just waits.
    NoWound = "X5",
    /// Only transactions over several partitions make younger ones give way.
    WritesDoNotWound = "X6",
    /// A vote counts when its entry is appended.
    VoteBeforeApplied = "X7",
    /// The end of a transaction is appended while revisions are under way.
    EndOvertakesRevisions = "X8",
    /// Recovery proposes an abort without asking what was accepted.
    BlindRecovery = "X9",
    /// Recovery aborts without asking anybody.
    LoneAbort = "X10",
    /// Recovery asks a participant whether it has prepared, and does not keep it from doing so later.
    VetoWithoutMark = "X11",
    /// A participant that knows a transaction says nothing when it is asked to prepare again.
    SilentAboutKnown = "X12",
    /// A transaction is forgotten when the first participant has finished.
    ForgottenEarly = "X13",
    /// Nothing keeps out what comes late about a forgotten transaction.
    NoFloor = "X14",
    /// A read does not wait for prepared writes.
    ReadPastPrepared = "X15",
    /// A watch does not wait for prepared writes.
    WatchPastPrepared = "X16",
    /// The end of one try of a transaction frees the locks of another try.
    EndOfAnotherTry = "X17",
    /// A transaction that begins anew reads again only in the partitions where its first try had not prepared.
    RetryKeepsReads = "X18",
    /// A transaction keeps its locks while its coordinator sends messages, although it receives none.
    DeafCoordinatorTrusted = "X19",
}

#[cfg(feature = "planted")]
mod switch {
    use std::cell::Cell;

    use super::Defect;

    // Of the thread, so that tests side by side do not break each other's systems. Simulations have one thread.
    thread_local! {
        static ACTIVE: Cell<Option<Defect>> = const { Cell::new(None) };
    }

    /// Switches one defect on, or all off, for the code that runs on this thread.
    pub fn plant(defect: Option<Defect>) {
        ACTIVE.set(defect);
    }

    /// Whether this defect is to be had.
    #[must_use]
    #[inline]
    pub fn planted(defect: Defect) -> bool {
        ACTIVE.get() == Some(defect)
    }
}

#[cfg(feature = "planted")]
pub use switch::{plant, planted};

/// Nothing can be switched on in this build.
///
/// # Panics
/// If a defect is asked for: a run that silently goes without it would prove the opposite of what it should.
#[cfg(not(feature = "planted"))]
pub fn plant(defect: Option<Defect>) {
    assert!(defect.is_none(), "{defect:?} cannot be planted: build with the feature `planted` of the crate `base`");
}

/// Whether this defect is to be had: never, in this build.
#[cfg(not(feature = "planted"))]
#[must_use]
#[inline]
pub const fn planted(_: Defect) -> bool {
    false
}

impl Defect {
    /// The defect with this id, in either case of letters.
    #[must_use]
    pub fn from_id(id: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|defect| defect.id().eq_ignore_ascii_case(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_unique_and_lead_back() {
        for defect in Defect::ALL {
            assert_eq!(Defect::from_id(defect.id()), Some(*defect));
        }
    }
}
