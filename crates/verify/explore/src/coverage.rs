//! Coverage: the situations that a search must reach for its result to be meaningful. Each is counted over all
//! transitions, and a configuration lists those that it requires: a search that never had two leaders proves nothing
//! about two leaders.

macro_rules! situations {
    ($($(#[doc = $doc:literal])* $name:ident),+ $(,)?) => {
        /// Something that happened in a transition.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[repr(u8)]
        pub enum Situation {
            $($(#[doc = $doc])* $name),+
        }

        impl Situation {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// A one-line description.
            #[must_use]
            pub fn text(self) -> &'static str {
                match self {
                    $(Self::$name => concat!($($doc),*).trim_ascii()),+
                }
            }
        }
    };
}

situations! {
    /// a leader was elected
    Elected,
    /// a leader was elected while another one, of a lower ballot, still led
    TwoLeaders,
    /// a vote was refused
    VoteRefused,
    /// a vote was refused because a leader was recently active
    Sticky,
    /// an entry was committed
    Committed,
    /// a follower committed an entry before its leader
    FollowerCommittedFirst,
    /// an entry of an older ballot was committed by a later leader
    OldCommitted,
    /// a committed entry had no effect because of the origin check
    FailedOriginCheck,
    /// an append was rejected
    AppendRejected,
    /// uncommitted entries were truncated
    Truncated,
    /// a slot was overwritten
    Overwritten,
    /// a message was delivered and stayed in the network
    Duplicated,
    /// a message was lost because the network was full
    Dropped,
    /// a crash lost a promise that was not yet durable
    LostPromise,
    /// a crash lost entries that were not yet durable
    LostEntries,
    /// a crash tore a batch
    Torn,
    /// a replica came back with all it had written
    Restarted,
    /// a leader stepped down
    SteppedDown,
    /// a heartbeat was sent
    Heartbeat,
    /// a leader quiesced
    LeaderQuiesced,
    /// a follower quiesced
    FollowerQuiesced,
    /// a joint membership was entered
    JointEntered,
    /// a joint membership was left and the new one committed
    JointLeft,
    /// a replica learnt that it was removed
    Removed,
    /// a read was confirmed
    ReadConfirmed,
    /// a read was refused
    ReadRefused,
    /// a leader told its successor to campaign
    HandedOver,
    /// a handover timed out
    HandoverExpired,
    /// a log was compacted
    Compacted,
    /// a snapshot replaced a lost state machine, and committed entries followed it
    RepairedBehindCommit,
    /// a damaged state machine had overtaken the snapshot that replaced it
    RepairedWithReplay,
    /// a replica without a state machine was elected
    LedWithoutState,
    /// a replica that had lost its mark and the head of its log was elected
    LedWithFetchedMark,
    /// a snapshot was installed
    SnapshotInstalled,
    /// a snapshot came too late to be of use
    SnapshotRefused,
}

/// A set of situations.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct Situations(u64);

impl Situations {
    pub(crate) const fn add(&mut self, situation: Situation) {
        self.0 |= 1 << situation as u8;
    }

    pub(crate) fn add_if(&mut self, seen: bool, situation: Situation) {
        if seen {
            self.add(situation);
        }
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Situation> {
        Situation::ALL.iter().copied().filter(move |situation| self.0 >> *situation as u8 & 1 == 1)
    }
}

impl std::ops::BitOrAssign for Situations {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}
