//! The configuration of a search: how many hosts, which faults, how many of each.

use kernel::Protocol;

use crate::coverage::Situation;

/// How often each event may occur on a path; zero means never. Message loss is unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Bounds {
    /// Highest round of a ballot.
    pub rounds: u64,
    /// Election timeouts.
    pub campaigns: u8,
    /// Leaders that step down because they have lost contact with a quorum.
    pub step_downs: u8,
    /// Heartbeats.
    pub heartbeats: u8,
    /// Replicas that quiesce.
    pub quiescences: u8,
    /// Crashes, each followed by a restart.
    pub crashes: u8,
    /// Messages delivered a second time.
    pub duplicates: u8,
    /// Commands proposed.
    pub proposals: u8,
    /// Reads asked for.
    pub reads: u8,
    /// Changes of membership started.
    pub changes: u8,
    /// Handovers started.
    pub transfers: u8,
    /// Logs compacted, with the state machine made durable before.
    pub compactions: u8,
    /// Requests for a snapshot, from the hosts in [`Config::crash_prone`].
    pub snapshot_requests: u8,
    /// Messages in flight. If one more is sent, any one of them is lost.
    pub in_flight: usize,
}

/// The membership that a change leads to.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Target {
    /// Voters, by number.
    pub voters: Vec<u64>,
    /// Learners, by number.
    pub learners: Vec<u64>,
}

/// Limits that stop a search before it is exhaustive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limits {
    /// Distinct states.
    pub states: usize,
    /// Transitions from the initial state.
    pub depth: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { states: usize::MAX, depth: usize::MAX }
    }
}

/// The bounds make every path finite. A longer path than this indicates a livelock between replicas.
const DEPTH_MAX: usize = 500;

/// One search.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// Name, for tables.
    pub name: &'static str,
    /// The protocol of the group.
    pub protocol: Protocol,
    /// Voters at the start, by number.
    pub voters: Vec<u64>,
    /// Learners at the start.
    pub learners: Vec<u64>,
    /// Hosts that are not members at the start.
    pub non_members: Vec<u64>,
    /// The host that is the established leader when the search starts; zero for none.
    pub leader: u64,
    /// The hosts that may campaign; all if empty.
    pub candidates: Vec<u64>,
    /// Whether pre-votes are modelled as messages. Otherwise a campaign starts as if a quorum had granted them.
    pub pre_votes: bool,
    /// Whether a host that recently heard from a leader may refuse to vote. Otherwise every host always accepts an
    /// election.
    pub stickiness: bool,
    /// Records become durable some time after they were written. Otherwise before anything else happens.
    pub slow_disks: bool,
    /// The hosts that may crash, and have slow disks if `slow_disks` is set; all if empty. For a host that never
    /// crashes, a slow disk is the same as a slow network.
    pub crash_prone: Vec<u64>,
    /// A crash destroys the state machine, and leaves the log.
    pub crashes_lose_state: bool,
    /// Such a crash destroys the mark too.
    pub crashes_lose_marks: bool,
    /// The hosts that may crash start with a damaged state machine, which keeps applying.
    pub starts_damaged: bool,
    /// Leaders send conditional commits, as at the latest cluster version.
    pub conditional_commits: bool,
    /// Commands are so large that each travels alone.
    pub large_commands: bool,
    /// Where a change of membership leads.
    pub target: Target,
    /// What happens how often.
    pub bounds: Bounds,
    /// When to stop.
    pub limits: Limits,
    /// The situations that the search must cover.
    pub goals: Vec<Situation>,
}

impl Config {
    /// Three voters, nothing allowed, not even an election.
    #[must_use]
    pub fn new(name: &'static str, protocol: Protocol) -> Self {
        Self {
            name,
            protocol,
            voters: vec![1, 2, 3],
            learners: Vec::new(),
            non_members: Vec::new(),
            leader: 0,
            candidates: Vec::new(),
            pre_votes: false,
            stickiness: false,
            slow_disks: false,
            crash_prone: Vec::new(),
            crashes_lose_state: false,
            starts_damaged: false,
            crashes_lose_marks: false,
            conditional_commits: true,
            large_commands: false,
            target: Target::default(),
            bounds: Bounds { rounds: 2, in_flight: 3, ..Bounds::default() },
            limits: Limits { depth: DEPTH_MAX, ..Limits::default() },
            goals: Vec::new(),
        }
    }

    /// Whether host `number` may crash.
    pub(crate) fn is_crash_prone(&self, number: u64) -> bool {
        self.crash_prone.is_empty() || self.crash_prone.contains(&number)
    }

    /// All hosts, in ascending order.
    pub(crate) fn hosts(&self) -> Vec<u64> {
        let mut hosts: Vec<u64> =
            [&self.voters, &self.learners, &self.non_members].into_iter().flatten().copied().collect();
        hosts.sort_unstable();
        hosts
    }
}
