//! Assigns the findings to the sections of the full report, in its stable wording.
//!
//! Invariant: scripts test for `Trouble none`, so a condition that does no harm yet belongs under `Warnings`.

use api::sinew::v1::partition_placement::Health;
use connect::assessment::Finding;

use super::{MemberStatus, Report};
use crate::nodes::Listing;
use crate::quote::printable;

/// After so long a wait, clients with default settings have timed out.
const HARMFUL_WAIT_MS: u64 = 5_000;

/// The lines under each title.
pub(super) struct Sections {
    pub(super) warnings: Vec<String>,
    pub(super) moving: Vec<String>,
    pub(super) trouble: Vec<String>,
}

impl Report {
    pub(super) fn sections(&self) -> Sections {
        let (diagnosis, mut warnings, mut moving, mut trouble) = (self.diagnosis(), vec![], vec![], vec![]);
        let findings = diagnosis.findings();
        for entry in &self.members {
            trouble.extend(findings.iter().filter_map(|finding| self.member_line(entry, finding)));
        }
        for finding in &findings {
            let text = printable(&diagnosis.notice(finding, &findings).to_string());
            let partitions = |health| self.managed()?.problem(health);
            match finding {
                Finding::CutOff(_) if self.managed().is_none() => warnings.push(text),
                // `member_line` has described these.
                Finding::Unreachable(_) | Finding::CutOff(_) | Finding::Rejecting(_) => {}
                Finding::NoLeader(_) | Finding::Reported(..) => {}
                Finding::Damaged(..) | Finding::DutyFailing(..) => trouble.push(text),
                Finding::TasksFailing(_) | Finding::QueueUnserved(_) => trouble.push(text),
                Finding::PartitionsLost(_) => trouble.extend(partitions(Health::Unavailable)),
                Finding::UnderReplicated(_) => trouble.extend(partitions(Health::UnderReplicated)),
                Finding::Alarm(it) => trouble.push(it.advice(&self.name(it.member()), diagnosis.status(it.member()))),
                Finding::GrowthFailed(_) | Finding::Unknown(..) | Finding::Limit(_) => trouble.push(text),
                Finding::Fenced(_) | Finding::CopyFailing(_) | Finding::CopyBehind(_) => trouble.push(text),
                Finding::DiskNearlyFull(_) | Finding::QuotaNearlyUsed(_) => warnings.push(text),
                Finding::CertificateExpiring(_) | Finding::BrokenLinks(_) => warnings.push(text),
                Finding::SettingDiffers(_) | Finding::NumbersRunningOut(_) => warnings.push(text),
                Finding::ZoneMissing(_) | Finding::ZonesEssential(_) => warnings.push(text),
                Finding::LongWait(wait) if wait.wait_ms >= HARMFUL_WAIT_MS => trouble.push(text),
                Finding::LongWait(_) => warnings.push(text),
                Finding::Learner(..) => moving.push(text),
                Finding::CatchingUp(id, lag) => {
                    moving.push(format!("{} catches up, {lag} entries behind", self.name(*id)))
                }
                // The former is among the movements below, and the latter has its own title.
                Finding::PlacementWaiting(_) | Finding::Standby => {}
            }
        }
        moving.extend(self.managed().into_iter().flat_map(Listing::movements));
        Sections { warnings, moving, trouble }
    }

    /// What a finding says about one member.
    fn member_line(&self, entry: &MemberStatus, finding: &Finding<'_>) -> Option<String> {
        let (id, name) = (entry.member.id, self.name(entry.member.id));
        let (ids, line) = match (finding, &entry.status) {
            (Finding::Unreachable(ids), Err(error)) => {
                (ids, format!("{name} does not answer: {error}; {}", self.assessment().remedy(id)))
            }
            (Finding::Rejecting(ids), Err(error)) => {
                (ids, format!("{name} runs, and does not tell how it is: {error}"))
            }
            (Finding::CutOff(ids), _) if self.managed().is_some() => {
                let urls = entry.member.peer_urls.join(",");
                let remedy = "check the peer certificates and the firewall; if it has moved, see `sinew member update`";
                (ids, format!("{name} runs, but another member cannot connect to it at {urls}: {remedy}"))
            }
            (Finding::NoLeader(ids), _) => {
                (ids, format!("{name} knows no leader: see that a majority of the members runs and is reachable"))
            }
            (Finding::Reported(ids, error), _) => (ids, format!("{name}: {error}")),
            _ => return None,
        };
        ids.contains(&id).then(|| printable(&line))
    }
}
