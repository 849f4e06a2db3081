//! Derives the list of [`Finding`]s: everything in a cluster that needs an operator's attention.
//!
//! Invariant: the summary of `sinew status`, its full report and the console only present this list. It does not affect
//! the availability, and therefore no exit code.

use std::collections::BTreeMap;

use api::etcdserverpb::StatusResponse;
use api::sinew::v1::partition_placement::Health;
use api::sinew::v1::{CopyProgress, LimitStatus, LongWait, Node, PartitionGrowth, ReplicationStatusResponse};

use super::alarms::{self, Alarm};
use super::{Assessment, Difference, LAG_ENTRIES_MAX, numbers, settings};
use crate::client::AttemptError;
use crate::server_error::ServerError;

/// An [`Assessment`], and the observations that do not affect availability. An error says why something is unknown.
pub struct Diagnosis<'a> {
    /// The members and their replicas.
    pub assessment: Assessment<'a>,
    /// The names of the members.
    pub names: BTreeMap<u64, &'a str>,
    /// The error of each member that has no status.
    pub failures: BTreeMap<u64, &'a AttemptError>,
    /// Why the placement is unknown, if it is.
    pub placement_failure: Option<&'a String>,
    /// Whether the cluster is a standby.
    pub is_standby: Result<bool, &'a String>,
    /// The limits that the user may see.
    pub limits: &'a [LimitStatus],
    /// The nodes, as far as the user may see their zones and settings.
    pub configured: &'a [Node],
    /// The backups, the progress of a standby, and the fence.
    pub replication: Result<&'a ReplicationStatusResponse, &'a String>,
}

/// A condition that needs an operator's attention. No list is empty.
#[derive(Debug, Clone, PartialEq)]
pub enum Finding<'a> {
    /// These members do not respond.
    Unreachable(Vec<u64>),
    /// These members respond, but another member cannot connect to them.
    CutOff(Vec<u64>),
    /// These pairs of members respond, but cannot reach each other.
    BrokenLinks(Vec<(u64, u64)>),
    /// The stored data of this member is damaged, as this error in its status describes.
    Damaged(u64, &'a str),
    /// These members reject the observer's user or certificate.
    Rejecting(Vec<u64>),
    /// These members know no leader of group 0.
    NoLeader(Vec<u64>),
    /// These members have this error in their status.
    Reported(Vec<u64>, &'a str),
    /// These partitions have no majority.
    PartitionsLost(Vec<u32>),
    /// These partitions have too few reachable replicas.
    UnderReplicated(Vec<u32>),
    /// An attempt at a split or merge has failed.
    GrowthFailed(&'a PartitionGrowth),
    /// A query has failed although reads succeed: what is therefore unknown, and the error.
    Unknown(&'static str, &'a str),
    /// An alarm is active.
    Alarm(Alarm),
    /// A limit refuses requests, or its quota is nearly used up.
    Limit(&'a LimitStatus),
    /// The cluster is fenced for a switch to the cluster with this ID.
    Fenced(u64),
    /// A duty of the process that maintains a backup or this standby keeps failing.
    CopyFailing(&'a CopyProgress),
    /// A backup or this standby is too far behind.
    CopyBehind(&'a CopyProgress),
    /// A background duty of this member keeps failing, as this clause describes.
    DutyFailing(u64, &'a str),
    /// Tasks of queues fail, as this clause describes.
    TasksFailing(&'a str),
    /// Ready tasks of queues have no worker, as this clause describes.
    QueueUnserved(&'a str),
    /// A request has recently waited long for conflicting transactions.
    LongWait(&'a LongWait),
    /// The disks of these members are nearly full, but have not raised an alarm.
    DiskNearlyFull(Vec<u64>),
    /// These members have used most of their storage quota, but have not raised an alarm.
    QuotaNearlyUsed(Vec<u64>),
    /// These members have a certificate that is due for renewal.
    CertificateExpiring(Vec<u64>),
    /// The members disagree on a setting.
    SettingDiffers(Difference<'a>),
    /// These nodes have no zone, although others have one.
    ZoneMissing(Vec<u64>),
    /// Each of these zones has half or more of the voters of some group.
    ZonesEssential(Vec<&'a str>),
    /// Splits and merges have used this many partition numbers.
    NumbersRunningOut(u32),
    /// Pending moves or splits do not proceed, for this reason.
    PlacementWaiting(&'a str),
    /// This member is a learner, and this many entries behind.
    Learner(u64, u64),
    /// This member is catching up, and this many entries behind.
    CatchingUp(u64, u64),
    /// The cluster is a standby.
    Standby,
}

impl Finding<'_> {
    /// The alert in `deploy/prometheus/sinew.rules.yaml` that reports the same condition.
    pub fn alert(&self) -> Option<&'static str> {
        Some(match self {
            Self::Unreachable(_) => "SinewMemberDown",
            Self::BrokenLinks(_) => "SinewLinkBroken",
            Self::Damaged(..) => "SinewDataDamaged",
            Self::NoLeader(_) => "SinewNoLeader",
            Self::PartitionsLost(_) => "SinewPartitionUnavailable",
            Self::UnderReplicated(_) => "SinewPartitionUnderReplicated",
            Self::GrowthFailed(_) => "SinewGrowthStopped",
            Self::Alarm(_) => "SinewAlarm",
            Self::Limit(limit) if limit.refused_per_second > 0.0 => "SinewLimitRefusesRequests",
            Self::Limit(_) => "SinewPrefixQuotaNearlyUsed",
            Self::Fenced(_) => "SinewFenced",
            Self::CopyFailing(copy) if copy.archive.is_empty() => "SinewStandbyFailing",
            Self::CopyFailing(_) => "SinewBackupFailing",
            Self::CopyBehind(copy) if copy.archive.is_empty() => "SinewStandbyBehind",
            Self::CopyBehind(_) => "SinewBackupBehind",
            Self::DutyFailing(..) => "SinewDutyFailing",
            Self::TasksFailing(_) => "SinewQueueTasksFailing",
            Self::QueueUnserved(_) => "SinewQueueWithoutWorkers",
            Self::LongWait(_) => "SinewLongTransactionWaits",
            Self::DiskNearlyFull(_) => "SinewDiskNearlyFull",
            Self::QuotaNearlyUsed(_) => "SinewQuotaNearlyUsed",
            Self::CertificateExpiring(_) => "SinewCertificateExpiring",
            Self::NumbersRunningOut(_) => "SinewPartitionNumbersRunningOut",
            Self::PlacementWaiting(_) => "SinewMovesStalled",
            // These depend on the observer or have no single metric, and those below are not faults.
            Self::SettingDiffers(_) | Self::ZoneMissing(_) | Self::ZonesEssential(_) => return None,
            Self::CutOff(_) | Self::Rejecting(_) | Self::Reported(..) | Self::Unknown(..) => return None,
            Self::Learner(..) | Self::CatchingUp(..) | Self::Standby => return None,
        })
    }
}

impl<'a> Diagnosis<'a> {
    /// All findings. Those about failed members precede their consequences, and the full report keeps this order.
    pub fn findings(&self) -> Vec<Finding<'a>> {
        let (managed, mut found) = (self.assessment.managed(), self.of_members());
        let partitions = |health| {
            let selected = managed?.partitions.iter().filter(|partition| partition.health() == health);
            non_empty(selected.map(|partition| partition.number))
        };
        let unknown = |what, error: Option<&'a String>| {
            error.filter(|_| self.assessment.read_failure.is_none()).map(|error| Finding::Unknown(what, error))
        };
        found.extend(partitions(Health::Unavailable).map(Finding::PartitionsLost));
        found.extend(partitions(Health::UnderReplicated).map(Finding::UnderReplicated));
        found.extend(managed.and_then(|it| it.growth.as_ref()).filter(|it| it.failures > 0).map(Finding::GrowthFailed));
        let holders = "the holders of the partitions are unknown, so fewer members may be spare";
        found.extend(unknown(holders, self.placement_failure));
        found.extend(unknown("cannot determine whether the cluster is a standby", self.is_standby.err()));
        found.extend(self.assessment.alarms().into_iter().map(Finding::Alarm));
        found.extend(self.limits.iter().filter(|limit| !limit.problem.is_empty()).map(Finding::Limit));
        found.extend(unknown("cannot determine the state of backups", self.replication.err()));
        found.extend(self.replication.iter().filter(|it| it.fenced_for != 0).map(|it| Finding::Fenced(it.fenced_for)));
        for copy in self.replication.into_iter().flat_map(|it| it.standby.iter().chain(&it.backups)) {
            found.extend((!copy.failure.is_empty()).then_some(Finding::CopyFailing(copy)));
            found.extend((!copy.problem.is_empty()).then_some(Finding::CopyBehind(copy)));
        }
        let nodes = self.assessment.placement.into_iter().flat_map(|placement| &placement.nodes);
        for node in nodes.clone() {
            found.extend(node.failing_duties.iter().map(|failure| Finding::DutyFailing(node.id, failure)));
        }
        // For a moment after an election, two members may report them.
        let reported = |clause: fn(&Node) -> &str| nodes.clone().map(clause).find(|clause| !clause.is_empty());
        found.extend(reported(|node| &node.failing_queues).map(Finding::TasksFailing));
        found.extend(reported(|node| &node.unserved_queues).map(Finding::QueueUnserved));
        let waits = nodes.filter_map(|node| node.long_wait.as_ref());
        found.extend(waits.max_by_key(|wait| wait.wait_ms).map(Finding::LongWait));
        found.extend(self.of_resources().into_iter().flatten());
        found.extend(self.of_configuration());
        found.extend(managed.and_then(numbers::running_out).map(Finding::NumbersRunningOut));
        found.extend(managed.filter(|it| !it.waiting.is_empty()).map(|it| Finding::PlacementWaiting(&it.waiting)));
        found.extend(self.assessment.members.iter().filter_map(|member| match self.assessment.lag(member.status?) {
            lag if member.is_learner => Some(Finding::Learner(member.id, lag)),
            lag => (lag > LAG_ENTRIES_MAX).then_some(Finding::CatchingUp(member.id, lag)),
        }));
        found.extend((self.is_standby == Ok(true)).then_some(Finding::Standby));
        found
    }

    /// The status of a member, if it has responded.
    pub fn status(&self, id: u64) -> Option<&'a StatusResponse> {
        self.assessment.status_of(id)
    }

    pub(super) fn node(&self, id: u64) -> Option<&'a Node> {
        self.assessment.node(id)
    }

    fn of_members(&self) -> Vec<Finding<'a>> {
        let mut reports = BTreeMap::<&str, Vec<u64>>::new();
        for member in &self.assessment.members {
            let (_, errors) = alarms::sort(member.status.into_iter().flat_map(|status| &status.errors));
            errors.into_iter().for_each(|error| reports.entry(error).or_default().push(member.id));
        }
        reports.retain(|error, _| ServerError::parse(error) != Some(ServerError::NoLeader));
        let failed = [
            self.select(|id| Some(!self.failures.get(&id)?.is_rejection())).map(Finding::Unreachable),
            self.select(|id| Some(self.status(id).is_some() && !self.node(id)?.reachable)).map(Finding::CutOff),
            self.broken_links().map(Finding::BrokenLinks),
            self.select(|id| Some(self.failures.get(&id)?.is_rejection())).map(Finding::Rejecting),
            self.select(|id| Some(self.status(id)?.leader == 0)).map(Finding::NoLeader),
        ];
        let reported = reports.into_iter().flat_map(|(error, ids)| match ServerError::parse(error) {
            Some(ServerError::DataDamaged) => ids.into_iter().map(|id| Finding::Damaged(id, error)).collect(),
            _ => vec![Finding::Reported(ids, error)],
        });
        failed.into_iter().flatten().chain(reported).collect()
    }

    /// Both ends must report the link, so that a member that has just started is not among them. The report of one end
    /// is missing if the other has made the list of nodes.
    fn broken_links(&self) -> Option<Vec<(u64, u64)>> {
        let running =
            || self.assessment.members.iter().filter(|member| member.status.is_some()).map(|member| member.id);
        let misses = |from, to| self.node(from).is_some_and(|node| node.unreachable.contains(&to));
        let is_unknown = |id| self.node(id).is_some_and(|node| !node.reachable);
        let is_reported = |from, to| misses(from, to) && (misses(to, from) || is_unknown(to));
        let pairs =
            running().flat_map(|one| running().filter(move |other| one < *other).map(move |other| (one, other)));
        non_empty(pairs.filter(|&(one, other)| is_reported(one, other) || is_reported(other, one)))
    }

    /// A quota or a disk that has raised the alarm is left to the finding about that alarm.
    fn of_resources(&self) -> [Option<Finding<'a>>; 3] {
        let active = self.assessment.alarms();
        let has_alarm = |id| active.contains(&Alarm::NoSpace(id));
        let is_near_quota = |id| self.status(id).is_some_and(alarms::is_near_quota);
        let is_filling = |id| Some(is_nearly_full(self.node(id)?) && (is_near_quota(id) || !has_alarm(id)));
        [
            self.select(is_filling).map(Finding::DiskNearlyFull),
            self.select(|id| Some(is_near_quota(id) && !has_alarm(id))).map(Finding::QuotaNearlyUsed),
            self.select(|id| Some(self.node(id)?.certificate_expires_soon)).map(Finding::CertificateExpiring),
        ]
    }

    fn of_configuration(&self) -> Vec<Finding<'a>> {
        let partitions = self.assessment.placement.map_or(0, |placement| placement.partitions.len());
        let differences = settings::differences(self.configured, partitions);
        let mut found: Vec<_> = differences.into_iter().map(Finding::SettingDiffers).collect();
        let without_zone = self.assessment.nodes_without_zone(self.configured);
        found.extend(non_empty(without_zone.into_iter()).map(Finding::ZoneMissing));
        let essential = self.assessment.essential_zones(self.configured);
        found.extend(non_empty(essential.into_iter()).map(Finding::ZonesEssential));
        found
    }

    /// The members for which a condition is known to hold, if there are any.
    fn select(&self, holds: impl Fn(u64) -> Option<bool>) -> Option<Vec<u64>> {
        non_empty(self.assessment.members.iter().map(|member| member.id).filter(|id| holds(*id) == Some(true)))
    }
}

/// Less than a tenth is free, as in the alert. A small disk would refuse writes by then, so it is reported earlier.
fn is_nearly_full(node: &Node) -> bool {
    const FREE_BYTES_MIN: u64 = 1 << 30;
    node.disk_free_bytes < FREE_BYTES_MIN.clamp(node.disk_bytes / 10, node.disk_bytes / 4)
}

fn non_empty<T>(items: impl Iterator<Item = T>) -> Option<Vec<T>> {
    Some(items.collect::<Vec<_>>()).filter(|items| !items.is_empty())
}
