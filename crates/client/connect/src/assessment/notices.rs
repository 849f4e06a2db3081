//! Ranks and describes the findings for people, in the summary of `sinew status` and in the console.
//!
//! The texts contain names and errors that users control, so callers must escape them. The full report reuses some
//! texts, which must therefore not change; its test lists them.

use std::fmt;

use api::sinew::v1::node::State;
use api::sinew::v1::partition_placement::Health;
use api::sinew::v1::{LongWait, Node, PartitionGrowth};
use bytesize::ByteSize;
use tls::certificate::date;

use super::alarms::{self, Alarm};
use super::server_text::ServerText;
use super::{Diagnosis, Finding, fence_advice, lost_partition_remedy, numbers};
use crate::output::{abridged, key_name};
use crate::server_error::ServerError;

/// How urgent a finding is, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Requests fail.
    Critical,
    /// An operator should act.
    Warning,
    /// The condition is expected during some operations.
    Info,
}

/// The description of a finding. It is displayed as its text, followed by its remedy.
pub struct Notice<'a> {
    /// The finding.
    pub finding: Finding<'a>,
    /// Its severity.
    pub severity: Severity,
    /// Whether another finding or a running change explains it.
    pub is_consequence: bool,
    /// What to do, unless the text says so itself.
    pub remedy: Option<String>,
    /// What is wrong.
    pub text: String,
}

impl fmt::Display for Notice<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)?;
        self.remedy.iter().try_for_each(|remedy| write!(out, "; {remedy}"))
    }
}

impl<'a> Diagnosis<'a> {
    /// The findings, worst first, and causes before their consequences.
    pub fn notices(&self) -> Vec<Notice<'a>> {
        let all = self.findings();
        let mut notices: Vec<_> = all.iter().map(|finding| self.notice(finding, &all)).collect();
        // Every holder of a partition would repeat the same consequence.
        notices.retain(|notice| !(notice.is_consequence && matches!(notice.finding, Finding::Reported(..))));
        notices.sort_by_key(|notice| notice.severity);
        notices
    }

    /// The notices as the sentences of the console. A name at the beginning is not capitalized.
    pub fn sentences(&self) -> impl Iterator<Item = (Severity, String)> {
        self.notices().into_iter().map(|notice| {
            let mut sentence = format!("{notice}.");
            if !self.names.keys().any(|id| sentence.starts_with(&self.name(*id))) {
                sentence.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
            }
            (notice.severity, sentence)
        })
    }

    /// Describes one of `all` findings.
    pub fn notice(&self, finding: &Finding<'a>, all: &[Finding<'a>]) -> Notice<'a> {
        use Finding::{CutOff, NoLeader, PartitionsLost, Rejecting, Unreachable};
        let has = |is: fn(&Finding<'_>) -> bool| all.iter().any(is);
        let has_failure = has(|it| matches!(it, Unreachable(_) | CutOff(_) | Rejecting(_) | NoLeader(_)));
        let has_damage = has(|it| matches!(it, Finding::Damaged(..)));
        let is_unavailable = self.assessment.read_failure.is_some();
        let is_moving = (self.assessment.managed())
            .is_some_and(|it| it.growth.is_some() || it.partitions.iter().any(|it| !it.moves.is_empty()));
        let is_consequence = match finding {
            NoLeader(_) if is_unavailable && has(|it| matches!(it, Unreachable(_))) => true,
            NoLeader(ids) => ids.iter().all(|id| self.node(*id).is_some_and(|node| !node.reachable)),
            // The status of the etcd API has only a list of texts, in which these are mixed with causes.
            Finding::Reported(_, error) => match ServerError::parse(error) {
                Some(ServerError::PartitionsWithoutLeader) => has_failure,
                Some(ServerError::ReplicasMissing) => has_failure || is_moving || has_damage,
                _ => false,
            },
            PartitionsLost(_) => has_failure,
            Finding::ZonesEssential(_) => has_failure || is_moving,
            Finding::LongWait(_) => has(|it| matches!(it, NoLeader(_) | PartitionsLost(_))),
            Finding::UnderReplicated(_) => {
                has_failure || is_moving || has(|it| matches!(it, Finding::PlacementWaiting(_)))
            }
            Finding::PlacementWaiting(_) => has_failure || has(|it| matches!(it, Finding::Alarm(_))),
            _ => false,
        };
        let fails_requests = is_unavailable || has(|it| matches!(it, NoLeader(_) | PartitionsLost(_)));
        let severity = match finding {
            Unreachable(_) | CutOff(_) if fails_requests => Severity::Critical,
            NoLeader(_) | PartitionsLost(_) | Finding::Alarm(_) | Finding::Fenced(_) => Severity::Critical,
            Finding::PlacementWaiting(_) | Finding::Standby => Severity::Info,
            Finding::Learner(..) | Finding::CatchingUp(..) => Severity::Info,
            _ => Severity::Warning,
        };
        let (text, remedy) = (self.text(finding), self.remedy(finding));
        Notice { finding: finding.clone(), severity, is_consequence, remedy, text }
    }

    fn text(&self, finding: &Finding<'_>) -> String {
        let members = |ids: &[u64], one: &str, several: &str| {
            let error = ids.iter().find_map(|id| self.failures.get(id)).map(|error| format!(" ({error})"));
            let verb = if ids.len() == 1 { one } else { several };
            format!("{} {verb}{}", self.list(ids, |_| String::new()), error.unwrap_or_default())
        };
        let partitions = |numbers: &[u32]| match numbers {
            [only] => format!("partition {only} is"),
            _ => format!("partitions {} are", abridged(numbers.iter().map(u32::to_string))),
        };
        let free = |node: &Node| format!(" ({} free)", ByteSize(node.disk_free_bytes).display().si());
        let expiry = |node: &Node| format!(" ({})", date(node.certificate_expires_unix_seconds));
        match finding {
            Finding::Unreachable(ids) => members(ids, "does not respond", "do not respond"),
            Finding::CutOff(ids) => members(ids, "runs, but is", "run, but are") + " cut off from other nodes",
            Finding::BrokenLinks(links) => {
                let links =
                    links.iter().map(|(one, other)| format!("between {} and {}", self.name(*one), self.name(*other)));
                format!("the link is broken {}", abridged(links))
            }
            Finding::Damaged(id, error) => format!("{}: {error}", self.name(*id)),
            Finding::Rejecting(ids) => members(ids, "rejects this client", "reject this client"),
            Finding::NoLeader(ids) => members(ids, "knows no leader", "know no leader"),
            Finding::Reported(ids, error) => members(ids, "reports: ", "report: ") + error,
            Finding::PartitionsLost(numbers) => partitions(numbers) + " without a majority",
            Finding::UnderReplicated(numbers) => partitions(numbers) + " under-replicated",
            Finding::GrowthFailed(growth) => growth_failure(growth),
            Finding::Unknown(what, error) => format!("{what}: {error}"),
            Finding::Alarm(alarm) if let Some(share) = self.share_of_full_disk(*alarm) => {
                format!("the disk of {} is nearly full (alarm NOSPACE); {share}", self.name(alarm.member()))
            }
            Finding::Alarm(alarm) => alarm.advice(&self.name(alarm.member()), self.status(alarm.member())),
            Finding::Limit(limit) => limit.problem.clone(),
            Finding::Fenced(standby) => format!("this cluster is {}", fence_advice(*standby)),
            Finding::CopyFailing(it) if it.archive.is_empty() => format!("the import into this standby {}", it.failure),
            Finding::CopyFailing(it) => format!("the backup to {} {}", it.archive, it.failure),
            Finding::CopyBehind(it) => it.problem.clone(),
            Finding::DutyFailing(id, failure) => format!("{} {failure}", self.name(*id)),
            Finding::TasksFailing(clause) | Finding::QueueUnserved(clause) => (*clause).to_owned(),
            Finding::LongWait(wait) => long_wait(wait),
            Finding::DiskNearlyFull(ids) => format!("the disk is nearly full on {}", self.list(ids, free)),
            Finding::QuotaNearlyUsed(ids) => members(ids, "has", "have") + " used most of the storage quota",
            Finding::CertificateExpiring(ids) => format!("a certificate expires soon on {}", self.list(ids, expiry)),
            Finding::SettingDiffers(difference) => {
                let describe = |(value, ids): &(&str, Vec<u64>)| {
                    let value = if value.is_empty() { "''" } else { *value };
                    format!("{value} on {}", self.list(ids, |_| String::new()))
                };
                let values: Vec<String> = difference.values.iter().map(describe).collect();
                format!("members differ in {}: {}", difference.flag, values.join("; "))
            }
            Finding::ZoneMissing(ids) => {
                members(ids, "has", "have") + " no zone, so the failure of a zone may cause an outage"
            }
            Finding::ZonesEssential(zones) => {
                format!("the failure of zone {} would leave a group without a majority", zones.join(" or "))
            }
            Finding::NumbersRunningOut(used) => numbers::describe(*used),
            Finding::PlacementWaiting(reason) => {
                let reason = ServerText::parse(reason, |id| self.names.contains_key(&id));
                format!("placement is waiting: {}", reason.render(|id| self.name(id)))
            }
            Finding::Learner(id, lag) => format!("{} is a learner, {lag} entries behind", self.name(*id)),
            Finding::CatchingUp(id, lag) => format!("{} is catching up, {lag} entries behind", self.name(*id)),
            Finding::Standby => "this cluster is a standby, and refuses writes until `sinew migrate --finish`".into(),
        }
    }

    fn remedy(&self, finding: &Finding<'_>) -> Option<String> {
        Some(String::from(match finding {
            Finding::Unreachable(ids) => return Some(self.remedy_of_unreachable(ids)),
            Finding::CutOff(_) | Finding::BrokenLinks(_) => "check the network, the firewall and the peer certificates",
            Finding::Rejecting(_) => "check its user and certificates",
            Finding::NoLeader(_) => "check that a majority of the voters runs, the network and the peer certificates",
            Finding::PartitionsLost(_) => lost_partition_remedy(self.assessment.placement?),
            Finding::Alarm(alarm) if self.share_of_full_disk(*alarm).is_some() => alarms::DISK_REMEDY,
            Finding::TasksFailing(_) => "see `sinew queue list`, and the errors in `sinew queue status QUEUE`",
            Finding::QueueUnserved(_) => "start a worker, or pause the queue; see `sinew queue list`",
            Finding::LongWait(_) => "see `sinew top` and `sinew txn list`",
            Finding::DiskNearlyFull(_) => alarms::DISK_REMEDY,
            Finding::QuotaNearlyUsed(_) => "delete keys and compact history, or raise `--quota-backend-bytes`",
            Finding::SettingDiffers(_) => "set the same value on all members, and restart them one at a time",
            Finding::ZoneMissing(_) => "start every node with `--zone`",
            Finding::ZonesEssential(_) => "use three zones with the same number of nodes; see `sinew node list`",
            Finding::NumbersRunningOut(_) => {
                "a larger `sinew partition auto --split-bytes` uses fewer, and only a restore frees them"
            }
            Finding::CertificateExpiring(_) => "replace the file that the member's log names",
            _ => return None,
        }))
    }

    fn remedy_of_unreachable(&self, ids: &[u64]) -> String {
        let (them, they, names) = match ids {
            [id] => ("it", "it is", self.name(*id)),
            _ => ("them", "they are", "NAME...".to_owned()),
        };
        match self.assessment.managed() {
            Some(it) if it.partitions.iter().any(|it| it.health() == Health::Unavailable) => {
                lost_partition_remedy(it).to_owned()
            }
            Some(it) => match it.nodes.iter().find(|node| node.reachable && node.state() == State::Drained) {
                Some(idle) => format!("start {them}, or `sinew node drain --cancel {}`", self.name(idle.id)),
                None => format!("start {them}; if {they} lost for good, run `sinew node remove {names}`"),
            },
            None if self.assessment.read_failure.is_some() => {
                format!("start {them}; if a majority is lost for good, see `sinew recover --help`")
            }
            None => format!("start {them}; if {they} lost for good, see `sinew member remove --help`"),
        }
    }

    /// If a full disk has raised the alarm, the member's share of it: deleting keys does not help if that is small.
    fn share_of_full_disk(&self, alarm: Alarm) -> Option<String> {
        let Alarm::NoSpace(id) = alarm else { return None };
        let status = self.status(id).filter(|status| !alarms::is_near_quota(status))?;
        Some(match self.assessment.refuses_writes() {
            true => format!("its keys take {}", ByteSize(status.db_size.try_into().unwrap_or(0)).display().si()),
            false => "it has no replica, so no write is refused".to_owned(),
        })
    }

    fn name(&self, id: u64) -> String {
        self.names.get(&id).filter(|name| !name.is_empty()).map_or_else(|| format!("{id:x}"), ToString::to_string)
    }

    /// The names of members, each followed by a detail.
    fn list(&self, ids: &[u64], detail: fn(&Node) -> String) -> String {
        abridged(ids.iter().map(|id| self.name(*id) + &self.node(*id).map_or_default(detail)))
    }
}

/// Why the last attempt at a split or merge has failed, and what to do if it is not repeated.
pub fn growth_failure(growth: &PartitionGrowth) -> String {
    let PartitionGrowth { goal, source, failures, merged_with, last_error: reason, .. } = growth;
    let merge = format!("the merge of partitions {source} and {merged_with}");
    let next = |command| format!("repeat its command to resume it, or run `sinew partition {command} --cancel`");
    match (merged_with, growth.stopped) {
        (0, false) => format!("an attempt to split partition {source} has failed and is repeated: {reason}"),
        (0, true) => format!(
            "the growth to {goal} partitions has stopped after {failures} attempts to split partition {source}: \
             {reason}; {}",
            next("grow")
        ),
        (_, false) => format!("an attempt at {merge} has failed and is repeated: {reason}"),
        (_, true) => format!("{merge} has stopped after {failures} attempts: {reason}; {}", next("merge")),
    }
}

fn long_wait(LongWait { partition, key, wait_ms }: &LongWait) -> String {
    let key = if key.is_empty() { String::new() } else { format!(" on key {}", key_name(key)) };
    format!("a request has waited {:.1} s for transactions{key} in partition {partition}", *wait_ms as f64 / 1000.0)
}
