//! Derives the availability of a cluster, and its findings, from what its members report.
//!
//! Invariant: `sinew status` and the console draw their conclusions here, so they differ only in wording.
//!
//! A new finding needs a variant in `findings`, its text in `notices`, a place in `ctl::status::sections`, and an alert
//! in `deploy/prometheus/sinew.rules.yaml`. `stopping` decides whether nodes can be stopped.

pub mod alarms;
mod findings;
mod notices;
mod numbers;
mod server_text;
mod settings;
mod stopping;
mod zones;

use std::collections::BTreeSet;

use api::etcdserverpb::StatusResponse;
use api::sinew::v1::node::{Role, State};
use api::sinew::v1::partition_placement::Health;
use api::sinew::v1::{ListNodesResponse, Node, PartitionPlacement};

use crate::server_error::ServerError;
use alarms::Alarm;
pub use findings::{Diagnosis, Finding};
pub use notices::{Notice, Severity, growth_failure};
pub use server_text::ServerText;
pub use settings::Difference;
pub use stopping::Hazard;
pub use zones::ZoneLoss;

/// A member that is more entries behind than this is lagging. A healthy one is within a few batches.
pub const LAG_ENTRIES_MAX: u64 = 1_000;

/// What was observed of a cluster.
pub struct Assessment<'a> {
    /// All members.
    pub members: Vec<Observed<'a>>,
    /// The replicas and votes of the members, if they are known.
    pub placement: Option<&'a ListNodesResponse>,
    /// Why a linearizable read fails, if it does.
    pub read_failure: Option<&'a str>,
    /// Whether the cluster is fenced for a switch.
    pub is_fenced: bool,
}

/// What was observed of one member.
pub struct Observed<'a> {
    /// Its ID.
    pub id: u64,
    /// Whether the member list shows it as a learner.
    pub is_learner: bool,
    /// Its status, if it responded.
    pub status: Option<&'a StatusResponse>,
}

/// Which requests succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Availability<'a> {
    /// All of them.
    Available,
    /// All of them, but a voter has failed or is damaged, and the next failure is one too many.
    AtRisk,
    /// All but writes that need space; in a fenced cluster, all but writes.
    ReadOnly,
    /// All but reads of lost rows, and writes to a group of which all running voters are damaged.
    Damaged,
    /// All but those for the partitions that this report names.
    Leaderless(&'a str),
    /// All but those for partitions without a majority.
    PartlyLost {
        /// The number of such partitions.
        lost: usize,
        /// The number of all partitions.
        all: usize,
    },
    /// None, for this reason.
    Unavailable(&'a str),
}

/// What to do about partitions without a majority. A member that reaches no majority of group 0 may itself be cut off,
/// and could not recover a partition anyway.
pub fn lost_partition_remedy(placement: &ListNodesResponse) -> &'static str {
    let voters = || placement.nodes.iter().filter(|node| matches!(node.role(), Role::Voter | Role::Leader));
    if voters().filter(|node| node.reachable).count() <= voters().count() / 2 {
        return "start the missing nodes; if they run, check the network and the peer certificates";
    }
    let mut lost = placement.partitions.iter().filter(|partition| partition.health() == Health::Unavailable);
    match lost.any(|partition| has_only_damaged_survivors(placement, partition)) {
        true => {
            "start the missing nodes; the replica that remains is damaged, so if they are lost, see `sinew recover`"
        }
        false => "start the missing nodes, or see `sinew partition recover`",
    }
}

/// `sinew partition recover` refuses such a partition, because it would delete the last copy of its keys.
fn has_only_damaged_survivors(placement: &ListNodesResponse, partition: &PartitionPlacement) -> bool {
    let holds = |node: &&Node| partition.voters.contains(&node.id) || partition.learners.contains(&node.id);
    let mut survivors = placement.nodes.iter().filter(|node| node.reachable).filter(holds).peekable();
    survivors.peek().is_some() && survivors.all(|node| node.unusable.contains(&partition.number))
}

/// What a fence for the cluster `standby` means, and what to do.
pub fn fence_advice(standby: u64) -> String {
    format!(
        "fenced for a switch to cluster {standby:x}; if that has taken over, this one serves only serializable \
         reads, and can be stopped; otherwise repeat `sinew migrate --finish`, or give up the switch \
         with `sinew migrate --unfence-source`"
    )
}

fn reports(status: &StatusResponse, problem: ServerError) -> bool {
    status.errors.iter().any(|error| ServerError::parse(error) == Some(problem))
}

impl<'a> Assessment<'a> {
    /// Which requests succeed.
    pub fn availability(&self) -> Availability<'a> {
        let lacks_a_voter = self.groups().iter().any(|voters| self.count_progressing(voters) < voters.len());
        let intact = self.intact_voters_of_damaged_groups();
        let (lost, all) = self.lost_partitions();
        let has_quorum = self.read_failure.is_none() || self.voters_alive() > self.voters().len() / 2;
        match self.read_failure {
            // A read proves nothing here: an idle partition serves reads without a majority, but no writes.
            _ if 0 < lost && lost < all && has_quorum => Availability::PartlyLost { lost, all },
            Some(reason) => Availability::Unavailable(reason),
            None if lost > 1 => Availability::Unavailable("no partition has a majority"),
            None if self.refuses_writes() => Availability::ReadOnly,
            None if let Some(report) = self.leaderless_partitions() => Availability::Leaderless(report),
            None if intact == Some(0) => Availability::Damaged,
            None if (lacks_a_voter || intact.is_some()) && self.failures_left() == 0 => Availability::AtRisk,
            None => Availability::Available,
        }
    }

    /// How many more voters may fail before the cluster or one of its partitions stops, or has no intact replica.
    pub fn failures_left(&self) -> usize {
        let spare = |voters: &Vec<u64>| self.count_progressing(voters).saturating_sub(voters.len() / 2 + 1);
        let spare_copies = self.intact_voters_of_damaged_groups().map(|intact| intact.saturating_sub(1));
        self.groups().iter().map(spare).chain(spare_copies).min().filter(|_| self.read_failure.is_none()).unwrap_or(0)
    }

    /// The active alarms.
    pub fn alarms(&self) -> BTreeSet<Alarm> {
        alarms::sort(self.statuses().flat_map(|status| &status.errors)).0
    }

    /// Whether writes that need space are refused.
    pub fn refuses_writes(&self) -> bool {
        let partitions = self.managed().map_or_default(|placement| placement.partitions.as_slice());
        // Number 0 is the only partition, which every member holds.
        let holds_data = |id: &u64| {
            partitions.is_empty()
                || partitions.iter().any(|it| it.number == 0 || it.voters.contains(id) || it.learners.contains(id))
        };
        self.is_fenced || self.alarms().iter().any(|alarm| matches!(alarm, Alarm::NoSpace(id) if holds_data(id)))
    }

    /// The voters of group 0.
    pub fn voters(&self) -> Vec<u64> {
        let Some(placement) = self.managed() else {
            return self.members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect();
        };
        let voters = placement.nodes.iter().filter(|node| matches!(node.role(), Role::Voter | Role::Leader));
        voters.map(|node| node.id).collect()
    }

    /// The number of voters of group 0 that responded.
    pub fn voters_alive(&self) -> usize {
        self.count_alive(&self.voters())
    }

    /// The partitions that are reported to have no majority, although a majority of their voters responded.
    pub fn disconnected_partitions(&self) -> Vec<u32> {
        let partitions = self.managed().into_iter().flat_map(|placement| &placement.partitions);
        let reported = partitions.filter(|partition| partition.health() == Health::Unavailable);
        reported.filter(|it| self.count_alive(&it.voters) > it.voters.len() / 2).map(|it| it.number).collect()
    }

    /// The highest term of any member.
    pub fn term(&self) -> u64 {
        self.statuses().map(|status| status.raft_term).max().unwrap_or(0)
    }

    /// The leader according to the members with the highest term.
    pub fn leader(&self) -> Option<u64> {
        let term = self.term();
        self.statuses().filter(|status| status.raft_term == term).map(|status| status.leader).find(|id| *id != 0)
    }

    /// The highest revision of any member.
    pub fn revision(&self) -> i64 {
        self.statuses().filter_map(|status| status.header).map(|header| header.revision).max().unwrap_or(0)
    }

    /// The number of committed entries of group 0 that a member has not applied.
    pub fn lag(&self, status: &StatusResponse) -> u64 {
        let head = self.statuses().map(|status| status.raft_index).max().unwrap_or(0);
        head.saturating_sub(status.raft_applied_index)
    }

    /// What to do about a member that does not respond.
    pub fn remedy(&self, id: u64) -> String {
        let node = self.managed().and_then(|placement| placement.nodes.iter().find(|node| node.id == id));
        let is_replaced = node.is_some_and(|node| match node.state() {
            State::Drained => true,
            State::Dead => node.replicas == 0,
            State::Serving | State::Joining | State::Learner | State::Draining | State::Leaving => false,
        });
        match is_replaced {
            true => format!("its replicas are on other nodes now: start it, or run `sinew node remove {id:x}`"),
            false => "start it, or replace it if its data is lost".to_owned(),
        }
    }

    /// The placement, if the cluster manages it. Otherwise every voter of the member list votes in every partition.
    pub fn managed(&self) -> Option<&'a ListNodesResponse> {
        self.placement.filter(|placement| placement.settings.as_ref().is_some_and(|settings| settings.managed))
    }

    fn statuses(&self) -> impl Iterator<Item = &'a StatusResponse> {
        self.members.iter().filter_map(|member| member.status)
    }

    /// The report of leaderless partitions, if all members have one. A single member may just be out of date.
    fn leaderless_partitions(&self) -> Option<&'a str> {
        let is_leaderless = |error: &&String| ServerError::parse(error) == Some(ServerError::PartitionsWithoutLeader);
        let mut reports = self.statuses().map(|status| status.errors.iter().find(is_leaderless));
        let first = reports.next()??;
        reports.all(|report| report.is_some()).then_some(first.as_str())
    }

    /// The voters of group 0, followed by those of each partition that has its own.
    fn groups(&self) -> Vec<Vec<u64>> {
        let partitions = self.managed().into_iter().flat_map(|placement| &placement.partitions);
        std::iter::once(self.voters()).chain(partitions.map(|partition| partition.voters.clone())).collect()
    }

    fn count_alive(&self, ids: &[u64]) -> usize {
        self.members.iter().filter(|member| ids.contains(&member.id) && member.status.is_some()).count()
    }

    /// Like [`Self::count_alive`], without the members that have a replica which makes no progress.
    fn count_progressing(&self, ids: &[u64]) -> usize {
        let statuses = self.members.iter().filter(|member| ids.contains(&member.id)).filter_map(|member| member.status);
        statuses.filter(|status| !reports(status, ServerError::NoProgress)).count()
    }

    /// Of the groups with a voter that reports damage, the fewest voters that make progress and report none.
    fn intact_voters_of_damaged_groups(&self) -> Option<usize> {
        let partitions = self.placement.into_iter().flat_map(|placement| &placement.partitions);
        let groups = std::iter::once((0, self.voters())).chain(partitions.map(|it| (it.number, it.voters.clone())));
        let counts = groups.filter_map(|(group, voters)| {
            let (damaged, others): (Vec<u64>, _) = voters.iter().partition(|id| self.reports_damage_in(**id, group));
            (!damaged.is_empty()).then(|| self.count_progressing(&others))
        });
        counts.min()
    }

    /// Of the partitions that the cluster manages, the number without a majority and the total.
    fn lost_partitions(&self) -> (usize, usize) {
        let partitions = self.managed().map_or_default(|placement| placement.partitions.as_slice());
        let reported = partitions.iter().filter(|partition| partition.health() == Health::Unavailable);
        // Under load, reports may just be late. They override a successful read only if the voters are unreachable too.
        let is_confirmed = |voters: &[u64]| self.read_failure.is_some() || self.count_alive(voters) <= voters.len() / 2;
        (reported.filter(|partition| is_confirmed(&partition.voters)).count(), partitions.len())
    }
}
