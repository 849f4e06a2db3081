//! What needs an operator's attention, as sentences. They reveal nothing that `sinew status` hides from a user.

use std::collections::BTreeMap;

use api::sinew::v1::partition_placement::Health;
use connect::assessment::{Assessment, LAG_ENTRIES_MAX, alarms, fence_advice, lost_partition_remedy};
use connect::server_error::ServerError;
use serde::Serialize;

use super::survey::Survey;

/// A finding names this many members or partitions, and counts the rest.
const NAMED_MAX: usize = 8;
/// A disk is nearly full below this much free space, or below a quarter of its size if that is less. Writes are
/// refused only well below either.
const DISK_FREE_BYTES_MIN: u64 = 1 << 30;

#[derive(Serialize)]
pub(super) struct Finding {
    severity: Severity,
    text: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    /// Requests fail.
    Critical,
    Warning,
    Info,
}

/// The findings, worst first, and causes before their consequences.
pub(super) fn list(survey: &Survey, assessment: &Assessment<'_>) -> Vec<Finding> {
    let mut findings = Findings { survey, assessment, found: Vec::new() };
    findings.check_members();
    findings.check_placement();
    findings.check_reachability();
    findings.check_disks();
    findings.check_space();
    if survey.is_standby {
        findings.add(Severity::Info, "This cluster is a standby, and refuses writes until `sinew migrate --finish`");
    }
    findings.check_replication();
    findings.found.sort_by_key(|finding| finding.severity);
    findings.found
}

struct Findings<'a> {
    survey: &'a Survey,
    assessment: &'a Assessment<'a>,
    found: Vec<Finding>,
}

impl Findings<'_> {
    /// Puts the unreachable members before the findings so far. As their likely cause, it is as severe as the worst.
    fn check_reachability(&mut self) {
        let nodes = self.survey.placement.nodes.iter();
        let lost: Vec<_> = nodes
            .filter_map(|node| Some((node.id, self.survey.members.get(&node.id)?.status.as_ref().err()?)))
            .collect();
        let names: Vec<String> = lost.iter().map(|(id, _)| self.name(*id)).collect();
        let text = match lost[..] {
            [] => return,
            [(id, reason)] => format!("{} is unreachable ({reason}); {}", names[0], self.assessment.remedy(id)),
            [(_, reason), ..] => format!(
                "{} are unreachable ({}: {reason}); start them, or replace those whose data is lost",
                abridge(&names),
                names[0]
            ),
        };
        self.add(self.found.iter().map(|finding| finding.severity).fold(Severity::Warning, Ord::min), &text);
        self.found.rotate_right(1);
    }

    fn check_members(&mut self) {
        let (mut leaderless, mut reported) = (Vec::new(), BTreeMap::<&str, Vec<String>>::new());
        let partitions = self.assessment.managed().into_iter().flat_map(|placement| &placement.partitions);
        let has_lost_partitions = partitions.map(|partition| partition.health()).any(|it| it == Health::Unavailable);
        for node in &self.survey.placement.nodes {
            let Some(status) = self.survey.status(node.id) else { continue };
            let name = self.name(node.id);
            for error in alarms::sort(status.errors.iter()).1 {
                match ServerError::parse(error) {
                    Some(ServerError::NoLeader) => leaderless.push(name.clone()),
                    // The finding about the placement names them once.
                    Some(ServerError::PartitionsWithoutLeader) if has_lost_partitions => {}
                    _ => reported.entry(error).or_default().push(name.clone()),
                }
            }
            let lag = self.assessment.lag(status);
            if status.is_learner {
                self.add(Severity::Info, &format!("{name} is a learner, {lag} entries behind"));
            } else if lag > LAG_ENTRIES_MAX {
                self.add(Severity::Info, &format!("{name} is catching up, {lag} entries behind"));
            }
        }
        for (error, names) in reported {
            let verb = if names.len() == 1 { "reports" } else { "report" };
            self.add(Severity::Warning, &format!("{} {verb}: {error}", abridge(&names)));
        }
        if !leaderless.is_empty() {
            let advice = "check that a majority of the voters is running and reachable";
            self.add(Severity::Critical, &format!("No leader is known to {}; {advice}", abridge(&leaderless)));
        }
    }

    /// A member whose disk has raised the alarm is left to the finding about that.
    fn check_disks(&mut self) {
        let (survey, active) = (self.survey, self.assessment.alarms());
        let has_alarm =
            |id| active.contains(&alarms::Alarm::NoSpace(id)) && !survey.status(id).is_some_and(alarms::is_near_quota);
        let filling = survey.placement.nodes.iter().filter(|node| !has_alarm(node.id)).filter_map(|node| {
            let resources = survey.members.get(&node.id)?.resources?;
            let (free, size) = resources.disk_free_bytes.zip(resources.disk_bytes)?;
            (free < DISK_FREE_BYTES_MIN.min(size / 4))
                .then(|| format!("{} ({} MiB free)", self.name(node.id), free >> 20))
        });
        let names: Vec<String> = filling.collect();
        if !names.is_empty() {
            let text = format!("The disk is nearly full on {}; free some space, or enlarge it", abridge(&names));
            self.add(Severity::Warning, &text);
        }
    }

    fn check_space(&mut self) {
        let (survey, active) = (self.survey, self.assessment.alarms());
        for alarm in &active {
            let name = self.name(alarm.member());
            let text = match (alarm, survey.status(alarm.member())) {
                (alarms::Alarm::NoSpace(_), Some(status)) if !alarms::is_near_quota(status) => format!(
                    "The disk of {name} is nearly full (alarm NOSPACE), and its keys take {} MiB; {}",
                    status.db_size >> 20,
                    alarms::DISK_REMEDY
                ),
                (_, status) => alarm.advice(&name, status),
            };
            self.add(Severity::Critical, &text);
        }
        let nodes = survey.placement.nodes.iter().filter(|node| !active.contains(&alarms::Alarm::NoSpace(node.id)));
        let filling = nodes.filter(|node| survey.status(node.id).is_some_and(alarms::is_near_quota));
        let names: Vec<String> = filling.map(|node| self.name(node.id)).collect();
        if !names.is_empty() {
            let advice = "delete keys and compact history, or raise `--quota-backend-bytes`";
            self.add(Severity::Warning, &format!("The quota is nearly used up on {}; {advice}", abridge(&names)));
        }
    }

    fn check_replication(&mut self) {
        let status = &self.survey.replication;
        for copy in status.backups.iter().chain(&status.standby).filter(|copy| !copy.problem.is_empty()) {
            let (first, rest) = copy.problem.split_at(1);
            self.add(Severity::Warning, &(first.to_uppercase() + rest));
        }
        if status.fenced_for != 0 {
            self.add(Severity::Critical, &format!("This cluster is {}", fence_advice(status.fenced_for)));
        }
    }

    fn check_placement(&mut self) {
        let Some(placement) = self.assessment.managed() else { return };
        let partitions = |health: Health| {
            let found = placement.partitions.iter().filter(|partition| partition.health() == health);
            match &found.map(|partition| partition.number.to_string()).collect::<Vec<_>>()[..] {
                [] => None,
                [only] => Some(format!("Partition {only} is")),
                several => Some(format!("Partitions {} are", abridge(several))),
            }
        };
        if let Some(subject) = partitions(Health::Unavailable) {
            let advice = lost_partition_remedy(placement);
            self.add(Severity::Critical, &format!("{subject} without a majority; {advice}"));
        }
        if let Some(subject) = partitions(Health::UnderReplicated) {
            self.add(Severity::Warning, &format!("{subject} under-replicated"));
        }
        if let Some(growth) = placement.growth.as_ref().filter(|growth| growth.failures > 0) {
            let (what, kind, verb) = match growth.merged_with {
                0 => (format!("split of partition {}", growth.source), "growth", "grow"),
                other => (format!("merge of partitions {} and {other}", growth.source), "merge", "merge"),
            };
            let next = match growth.stopped {
                true => format!("repeat the command to resume the {kind}, or run `sinew partition {verb} --cancel`"),
                false => "it is being retried".to_owned(),
            };
            let text = format!("The {what} has failed ({}); {next}", growth.last_error);
            self.add(Severity::Warning, &text);
        }
        if !placement.waiting.is_empty() {
            let obstacle = placement.nodes.iter().fold(placement.waiting.clone(), |text, node| {
                text.replace(&format!("node {:x} ", node.id), &format!("{} ", self.name(node.id)))
            });
            self.add(Severity::Info, &format!("Placement is waiting: {obstacle}"));
        }
    }

    fn add(&mut self, severity: Severity, text: &str) {
        self.found.push(Finding { severity, text: format!("{text}.") });
    }

    fn name(&self, id: u64) -> String {
        let named = self.survey.placement.nodes.iter().find(|node| node.id == id && !node.name.is_empty());
        named.map_or_else(|| format!("{id:x}"), |node| node.name.clone())
    }
}

fn abridge(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((named, rest)) if !rest.is_empty() => format!("{} and {} more", named.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
