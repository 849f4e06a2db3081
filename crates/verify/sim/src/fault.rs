//! The faults that can be injected, as plain data.

use std::fmt;

use base::{GroupId, NodeId};

use crate::elastic::{MoveStep, Task};
use crate::growth::{Disruption, Goal, SplitStep};

/// A directed link: sender and receiver.
pub type Link = (NodeId, NodeId);

/// The links between these nodes, in both directions.
pub(crate) fn links_between(nodes: impl Iterator<Item = NodeId> + Clone) -> impl Iterator<Item = Link> {
    nodes.clone().flat_map(move |from| nodes.clone().map(move |to| (from, to))).filter(|(from, to)| from != to)
}

/// The delay and reliability of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Weather {
    /// The minimum delay, in microseconds.
    pub delay_us: u64,
    /// The maximum additional delay, in microseconds.
    pub jitter_us: u64,
    /// Lost messages, per thousand.
    pub drop: u64,
    /// Duplicated messages, per thousand.
    pub duplicate: u64,
    /// Messages that may overtake others, per thousand.
    pub reorder: u64,
}

/// The extent of damage in an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Damage {
    /// Some replicas lose rows, and keep running.
    Rows,
    /// Some replicas lose rows that a start needs. The node restarts without them, but can still read their marks.
    Replicas,
    /// The engine cannot be opened. The node restarts without any state or mark.
    Engine,
}

/// The last message that a failing coordinator sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitStep {
    /// A prepare. An ordered transaction gets no revision unless the other participants have it too.
    FirstPrepare,
    /// The prepare for the last participant. The earlier ones are delivered too.
    LastPrepare,
    /// The outcome, to one participant.
    Outcome,
}

/// A fault. Durations are in microseconds, and a fault with a duration ends by itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The process crashes. With `power` the machine does too, and loses unsynced writes.
    Crash {
        /// The affected node.
        node: NodeId,
        /// Whether the machine loses power too.
        power: bool,
        /// The time until it restarts.
        down_us: u64,
    },
    /// The process crashes in the middle of a turn, after a number of effects.
    CrashInTurn {
        /// The affected node.
        node: NodeId,
        /// The number of effects that are still executed.
        effects: u64,
        /// The time until it restarts.
        down_us: u64,
    },
    /// The power fails at an operation of the disk.
    CrashOnDisk {
        /// The affected node.
        node: NodeId,
        /// The number of disk operations that are still executed.
        operations: u64,
        /// The time until it restarts.
        down_us: u64,
    },
    /// The process crashes after the engine has written the next batch, before that is reported.
    CrashInApply {
        /// The affected node.
        node: NodeId,
        /// The time until it restarts.
        down_us: u64,
    },
    /// All processes crash at once.
    CrashAll {
        /// Whether the machines lose power too.
        power: bool,
        /// The minimum time until they restart.
        down_us: u64,
    },
    /// The machine is lost permanently.
    Lose {
        /// The affected node.
        node: NodeId,
    },
    /// The machine loses its disk and comes back with an empty one under its old name.
    Wipe {
        /// The affected node.
        node: NodeId,
        /// The time until it restarts.
        down_us: u64,
    },
    /// The machine's disk is replaced by an earlier copy.
    OldCopy {
        /// The affected node.
        node: NodeId,
        /// The time between taking the copy and restoring it.
        after_us: u64,
    },
    /// The process is paused.
    Pause {
        /// The affected node.
        node: NodeId,
        /// The duration.
        for_us: u64,
    },
    /// The clock runs too fast or too slow.
    ClockRate {
        /// The affected node.
        node: NodeId,
        /// The drift in parts per million. Negative values are slow.
        ppm: i64,
        /// The duration.
        for_us: u64,
    },
    /// The wall clock is stepped.
    ClockJump {
        /// The affected node.
        node: NodeId,
        /// The step. Negative values move it backwards.
        by_us: i64,
    },
    /// Links drop all messages.
    Cut {
        /// The affected links, one per direction.
        links: Vec<Link>,
        /// The duration.
        for_us: u64,
    },
    /// Links hold all messages, and deliver them when the fault ends.
    Clog {
        /// The affected links, one per direction.
        links: Vec<Link>,
        /// The duration.
        for_us: u64,
    },
    /// Links become unreliable.
    Weather {
        /// The affected links, one per direction.
        links: Vec<Link>,
        /// Their delay and reliability.
        weather: Weather,
        /// The duration.
        for_us: u64,
    },
    /// Old messages of a link are delivered again.
    Replay {
        /// The affected link.
        link: Link,
        /// The number of messages, counted from the latest.
        count: u64,
    },
    /// A sync of the disk fails.
    SyncError {
        /// The affected node.
        node: NodeId,
        /// Syncs that still succeed.
        nth: u64,
    },
    /// A disk write fails halfway.
    WriteError {
        /// The affected node.
        node: NodeId,
        /// Writes that still succeed.
        nth: u64,
    },
    /// The drive acknowledges a write but does not store it.
    LostWrite {
        /// The affected node.
        node: NodeId,
        /// The number of writes that succeed first.
        nth: u64,
    },
    /// The drive writes to the wrong offset in the same file.
    MisdirectedWrite {
        /// The affected node.
        node: NodeId,
        /// The number of writes that succeed first.
        nth: u64,
        /// The block it lands on.
        block: u64,
    },
    /// Stored bits change, in a part of the log that was written some time ago.
    Rot {
        /// The affected node.
        node: NodeId,
        /// The seed that selects the bits.
        seed: u64,
    },
    /// The node finds damage in its engine.
    DamageState {
        /// The affected node.
        node: NodeId,
        /// What is damaged.
        damage: Damage,
        /// The time until it restarts, if it must.
        down_us: u64,
    },
    /// The disk is full.
    Full {
        /// The affected node.
        node: NodeId,
        /// Bytes that are left.
        spare_bytes: u64,
        /// Until space is freed.
        for_us: u64,
    },
    /// The disk stalls.
    Stall {
        /// The affected node.
        node: NodeId,
        /// The duration.
        for_us: u64,
    },
    /// The leader receives nothing during a leadership transfer, so it does not learn of its successor. Afterwards it
    /// receives all messages at once, in order.
    Deafen {
        /// The duration.
        for_us: u64,
    },
    /// All messages between the replicas of one group are dropped. The other groups are unaffected.
    Silence {
        /// The affected group.
        group: GroupId,
        /// The duration.
        for_us: u64,
    },
    /// The coordinator of a cross-partition transaction crashes after its message to one of the partitions.
    CrashInCommit {
        /// The affected node.
        node: NodeId,
        /// Whether the process is paused instead, with its connections open.
        is_pause: bool,
        /// Which message that is.
        after: CommitStep,
        /// The time until it restarts.
        down_us: u64,
    },
    /// The next node that takes this step of a move crashes.
    CrashInMove {
        /// The step.
        step: MoveStep,
        /// The time until it restarts.
        down_us: u64,
    },
    /// The administrator of a managed cluster gets a task. Only the losses of machines are faults.
    Administer(Task),
    /// Not a fault: the operator requests more partitions, once the earlier goals are reached.
    Grow(Goal),
    /// The next split that takes this step is disrupted.
    DisruptSplit {
        /// The step.
        step: SplitStep,
        /// What happens.
        disruption: Disruption,
        /// The duration.
        for_us: u64,
    },
    /// Not a fault: a new member is added.
    Join {
        /// The affected node.
        node: NodeId,
    },
    /// Not a fault: a member is removed.
    Leave {
        /// The affected node.
        node: NodeId,
    },
    /// A member loses its data or its whole machine, and is replaced by a new one.
    Replace {
        /// The affected node.
        node: NodeId,
        /// The new member.
        by: NodeId,
        /// Until it starts again with an empty disk, if it does.
        down_us: u64,
    },
    /// Not a fault: leadership is transferred on request.
    Transfer {
        /// The target. `None` selects the best follower.
        to: Option<NodeId>,
    },
}

/// Defines the kinds with their names.
macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $text:literal),+ $(,)?) => {
        /// A fault without its parameters.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum FaultKind {
            $($(#[$doc])* $name),+
        }

        impl FaultKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// Its name in reports.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => $text),+
                }
            }
        }
    };
}

kinds! {
    /// [`Fault::Crash`].
    Crash = "crash",
    /// [`Fault::CrashInTurn`].
    CrashInTurn = "crash in a turn",
    /// [`Fault::CrashOnDisk`].
    CrashOnDisk = "power loss at a disk operation",
    /// [`Fault::CrashInApply`].
    CrashInApply = "crash in apply",
    /// [`Fault::CrashAll`].
    CrashAll = "crash of all",
    /// Several [`Fault::Crash`] of one node in a row.
    Storm = "restart storm",
    /// [`Fault::Lose`].
    Lose = "loss of a node",
    /// [`Fault::Wipe`].
    Wipe = "wiped disk",
    /// [`Fault::Pause`].
    Pause = "pause",
    /// [`Fault::ClockRate`].
    ClockRate = "clock rate",
    /// [`Fault::ClockJump`].
    ClockJump = "jump of the wall clock",
    /// [`Fault::Cut`].
    Cut = "cut",
    /// [`Fault::Clog`].
    Clog = "clog",
    /// [`Fault::Weather`].
    Weather = "weather",
    /// [`Fault::Replay`].
    Replay = "replay",
    /// [`Fault::SyncError`].
    SyncError = "sync error",
    /// [`Fault::WriteError`].
    WriteError = "write error",
    /// [`Fault::LostWrite`].
    LostWrite = "lost write",
    /// [`Fault::MisdirectedWrite`].
    MisdirectedWrite = "misdirected write",
    /// [`Fault::Rot`].
    Rot = "bit rot",
    /// [`Fault::Full`].
    Full = "full disk",
    /// [`Fault::Stall`].
    Stall = "stalled disk",
    /// [`Fault::Deafen`].
    Deafen = "deaf leader",
    /// [`Fault::Silence`].
    Silence = "silent partition",
    /// [`Fault::CrashInCommit`].
    CrashInCommit = "crash in a commit",
    /// [`Fault::Transfer`].
    Transfer = "handover",
    /// [`Fault::Join`].
    Join = "new member",
    /// [`Fault::Leave`].
    Leave = "removal of a member",
    /// [`Fault::Replace`].
    Replace = "replacement of a member",
    /// [`Fault::OldCopy`].
    OldCopy = "old copy of a disk",
    /// [`Fault::CrashInMove`].
    CrashInMove = "crash in a move",
    /// [`Fault::Administer`].
    Administer = "administrative task",
    /// [`Fault::Grow`].
    Grow = "growth",
    /// [`Fault::DisruptSplit`].
    DisruptSplit = "disrupted split",
    /// [`Fault::DamageState`].
    DamageState = "damaged state",
}

impl Fault {
    /// Whether it destroys or removes a node, or moves replicas away from one.
    pub(crate) const fn takes_replicas(&self) -> bool {
        match self {
            Self::Lose { .. } | Self::Wipe { .. } | Self::Leave { .. } | Self::Replace { .. } => true,
            Self::Administer(task) => matches!(
                task,
                Task::Drain(_)
                    | Task::Remove(_)
                    | Task::RemoveAtOnce(_)
                    | Task::LoseZone { .. }
                    | Task::LoseMajority(_)
            ),
            _ => false,
        }
    }

    /// The node that this fault damages permanently, if any.
    #[must_use]
    pub const fn victim(&self) -> Option<NodeId> {
        match self {
            Self::Lose { node }
            | Self::Wipe { node, .. }
            | Self::OldCopy { node, .. }
            | Self::Replace { node, .. }
            | Self::LostWrite { node, .. }
            | Self::MisdirectedWrite { node, .. }
            | Self::Rot { node, .. } => Some(*node),
            Self::Crash { .. }
            | Self::CrashInTurn { .. }
            | Self::CrashOnDisk { .. }
            | Self::CrashInApply { .. }
            | Self::CrashAll { .. }
            | Self::Pause { .. }
            | Self::ClockRate { .. }
            | Self::ClockJump { .. }
            | Self::Cut { .. }
            | Self::Clog { .. }
            | Self::Weather { .. }
            | Self::Replay { .. }
            | Self::SyncError { .. }
            | Self::WriteError { .. }
            | Self::DamageState { .. }
            | Self::Full { .. }
            | Self::Stall { .. }
            | Self::Deafen { .. }
            | Self::Silence { .. }
            | Self::CrashInCommit { .. }
            | Self::CrashInMove { .. }
            | Self::Administer(_)
            | Self::Grow(_)
            | Self::DisruptSplit { .. }
            | Self::Join { .. }
            | Self::Leave { .. }
            | Self::Transfer { .. } => None,
        }
    }

    /// Whether it is a change by the operator that clients must not notice.
    pub(crate) const fn is_planned(&self) -> bool {
        matches!(self, Self::Administer(task) if task.is_planned())
            || matches!(self, Self::Grow(_) | Self::DisruptSplit { disruption: Disruption::Cancel, .. })
    }

    /// Its kind.
    #[must_use]
    pub const fn kind(&self) -> FaultKind {
        match self {
            Self::Crash { .. } => FaultKind::Crash,
            Self::CrashInTurn { .. } => FaultKind::CrashInTurn,
            Self::CrashOnDisk { .. } => FaultKind::CrashOnDisk,
            Self::CrashInApply { .. } => FaultKind::CrashInApply,
            Self::CrashAll { .. } => FaultKind::CrashAll,
            Self::Lose { .. } => FaultKind::Lose,
            Self::Wipe { .. } => FaultKind::Wipe,
            Self::OldCopy { .. } => FaultKind::OldCopy,
            Self::Pause { .. } => FaultKind::Pause,
            Self::ClockRate { .. } => FaultKind::ClockRate,
            Self::ClockJump { .. } => FaultKind::ClockJump,
            Self::Cut { .. } => FaultKind::Cut,
            Self::Clog { .. } => FaultKind::Clog,
            Self::Weather { .. } => FaultKind::Weather,
            Self::Replay { .. } => FaultKind::Replay,
            Self::SyncError { .. } => FaultKind::SyncError,
            Self::WriteError { .. } => FaultKind::WriteError,
            Self::LostWrite { .. } => FaultKind::LostWrite,
            Self::MisdirectedWrite { .. } => FaultKind::MisdirectedWrite,
            Self::Rot { .. } => FaultKind::Rot,
            Self::DamageState { .. } => FaultKind::DamageState,
            Self::Full { .. } => FaultKind::Full,
            Self::Stall { .. } => FaultKind::Stall,
            Self::Deafen { .. } => FaultKind::Deafen,
            Self::Silence { .. } => FaultKind::Silence,
            Self::CrashInCommit { .. } => FaultKind::CrashInCommit,
            Self::CrashInMove { .. } => FaultKind::CrashInMove,
            Self::Administer(_) => FaultKind::Administer,
            Self::Grow(_) => FaultKind::Grow,
            Self::DisruptSplit { .. } => FaultKind::DisruptSplit,
            Self::Transfer { .. } => FaultKind::Transfer,
            Self::Join { .. } => FaultKind::Join,
            Self::Leave { .. } => FaultKind::Leave,
            Self::Replace { .. } => FaultKind::Replace,
        }
    }
}

/// Formats microseconds as milliseconds.
struct Ms(u64);

impl fmt::Display for Ms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:01}ms", self.0 / 1000, self.0 % 1000 / 100)
    }
}

/// Formats a list of links.
struct Links<'a>(&'a [Link]);

impl fmt::Display for Links<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (from, to)) in self.0.iter().enumerate() {
            let blank = if index == 0 { "" } else { " " };
            write!(f, "{blank}{from}>{to}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.kind().name();
        match self {
            Self::Crash { node, power, down_us } => {
                write!(f, "{} {node} down {}", if *power { "power loss" } else { name }, Ms(*down_us))
            }
            Self::CrashInTurn { node, effects, down_us } => {
                write!(f, "{name} {node} after {effects} effects down {}", Ms(*down_us))
            }
            Self::CrashOnDisk { node, operations, down_us } => {
                write!(f, "{name} {node} after {operations} operations down {}", Ms(*down_us))
            }
            Self::CrashInApply { node, down_us } => write!(f, "{name} {node} down {}", Ms(*down_us)),
            Self::CrashAll { power, down_us } => {
                write!(f, "{} down {}", if *power { "power loss of all" } else { name }, Ms(*down_us))
            }
            Self::Lose { node } | Self::Join { node } | Self::Leave { node } => write!(f, "{name} {node}"),
            Self::Replace { node, by, down_us } => write!(f, "{name} {node} by {by} down {}", Ms(*down_us)),
            Self::Wipe { node, down_us } => write!(f, "{name} {node} down {}", Ms(*down_us)),
            Self::OldCopy { node, after_us } => write!(f, "{name} {node} after {}", Ms(*after_us)),
            Self::Pause { node, for_us } => write!(f, "{name} {node} for {}", Ms(*for_us)),
            Self::ClockRate { node, ppm, for_us } => write!(f, "{name} {node} {ppm}ppm for {}", Ms(*for_us)),
            Self::ClockJump { node, by_us } => write!(f, "{name} {node} by {}s", by_us / 1_000_000),
            Self::Cut { links, for_us } => write!(f, "{name} {} for {}", Links(links), Ms(*for_us)),
            Self::Clog { links, for_us } => write!(f, "{name} {} for {}", Links(links), Ms(*for_us)),
            Self::Weather { links, weather, for_us } => {
                let Weather { delay_us, jitter_us, drop, duplicate, reorder } = weather;
                write!(f, "{name} {} delay {}+{}", Links(links), Ms(*delay_us), Ms(*jitter_us))?;
                write!(f, " drop {drop} duplicate {duplicate} reorder {reorder} per mille for {}", Ms(*for_us))
            }
            Self::Replay { link, count } => write!(f, "{name} {} last {count}", Links(&[*link])),
            Self::SyncError { node, nth } | Self::WriteError { node, nth } | Self::LostWrite { node, nth } => {
                write!(f, "{name} {node} after {nth}")
            }
            Self::MisdirectedWrite { node, nth, block } => write!(f, "{name} {node} after {nth} to block {block}"),
            Self::DamageState { node, damage, down_us } => write!(f, "{name} {node} {damage:?} down {}", Ms(*down_us)),
            Self::Rot { node, seed } => write!(f, "{name} {node} seed {seed:x}"),
            Self::Full { node, spare_bytes, for_us } => {
                write!(f, "{name} {node} {spare_bytes} bytes left for {}", Ms(*for_us))
            }
            Self::Stall { node, for_us } => write!(f, "{name} {node} for {}", Ms(*for_us)),
            Self::Deafen { for_us } => write!(f, "{name} for {}", Ms(*for_us)),
            Self::Silence { group, for_us } => write!(f, "{name} {group} for {}", Ms(*for_us)),
            Self::CrashInCommit { node, is_pause, after, down_us } => {
                let phase = match after {
                    CommitStep::FirstPrepare => "prepared",
                    CommitStep::LastPrepare => "prepared everywhere",
                    CommitStep::Outcome => "decided",
                };
                let how = if *is_pause { "paused" } else { "down" };
                write!(f, "{name} {node} that is {phase} {how} {}", Ms(*down_us))
            }
            Self::CrashInMove { step, down_us } => write!(f, "{name} at {step:?} down {}", Ms(*down_us)),
            Self::Administer(task) => write!(f, "{name} {task:?}"),
            Self::Grow(goal) => write!(f, "{name} {goal:?}"),
            Self::DisruptSplit { step, disruption, for_us } => {
                write!(f, "{name} {disruption:?} at {step:?} for {}", Ms(*for_us))
            }
            Self::Transfer { to } => match to {
                Some(to) => write!(f, "{name} to {to}"),
                None => write!(f, "{name}"),
            },
        }
    }
}
