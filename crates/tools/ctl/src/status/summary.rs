//! The summary of `sinew status` for people: the cause first, then what to do, then the facts.
//!
//! Invariant: it has at most [`LINES_MAX`] lines, however many nodes and problems there are. Its wording may change.

use std::collections::BTreeSet;

use api::sinew::v1::node::State;
use api::sinew::v1::partition_placement::Health;
use connect::assessment::{Availability, Finding, LAG_ENTRIES_MAX, Notice};

use super::{MemberStatus, NO_INTACT_REPLICA, Report, copies, zones};
use crate::nodes::Listing;
use crate::print::{abridged, bytes, rounded};
use crate::quote::printable;

const LINES_MAX: usize = 23;
/// The most lines under one title.
const SECTION_LINES_MAX: usize = 3;
const FULL_REPORT: &str = "`sinew status -w table`";

impl Report {
    pub(super) fn summary(&self) -> String {
        let mut lines = Vec::new();
        let mut add = |title: &str, mut texts: Vec<String>| {
            if let more @ 2.. = texts.len().saturating_sub(SECTION_LINES_MAX - 1) {
                texts.truncate(SECTION_LINES_MAX - 1);
                texts.push(format!("and {more} more: see {FULL_REPORT}"));
            }
            let titles = std::iter::once(title).chain(std::iter::repeat(""));
            lines.extend(titles.zip(texts).map(|(title, text)| format!("{title:<16}{text}")));
        };
        let has_own_line =
            |it: &Finding<'_>| matches!(it, Finding::Learner(..) | Finding::CatchingUp(..) | Finding::Standby);
        let notices = self.diagnosis().notices();
        let mut causes = notices.iter().filter(|it| !it.is_consequence && !has_own_line(&it.finding));
        if let Some(Notice { text, remedy, .. }) = causes.next() {
            add("Cause", vec![printable(text)]);
            add(
                "Next",
                vec![printable(remedy.as_deref().unwrap_or("`sinew events --since 1h` shows what has changed"))],
            );
        }
        add("Status", vec![self.condition()]);
        add("Also", causes.map(|notice| printable(&notice.to_string())).collect());
        add("Nodes", vec![self.node_counts()]);
        add("Partitions", self.shown_placement().map(partition_counts).into_iter().collect());
        add("Zones", zones::line(&self.zone_losses()).into_iter().collect());
        add("Last hour", self.recent_warnings().into_iter().collect());
        add("In progress", self.progress().into_iter().collect());
        if let Ok(Some(cursor)) = self.import_cursor {
            add("Standby", vec![format!("at revision {cursor}; writes are refused until `sinew migrate --finish`")]);
        }
        self.replication.iter().flat_map(copies::sections).for_each(|(title, copies)| add(title, copies));
        if !self.limits.is_empty() {
            add("Limits", vec![abridged(self.limits.iter().flat_map(|it| &it.limit).map(|it| printable(&it.name)))]);
        }
        let advice = self.advice.iter().map(|advice| match advice.command.is_empty() {
            true => printable(&advice.finding),
            false => printable(&format!("{}; run `{}`", advice.finding, advice.command)),
        });
        let caveat = self.advice.iter().filter(|it| !it.caveat.is_empty()).map(|it| printable(&it.caveat));
        add("Advice", advice.chain(caveat).collect());
        let (term, revision) = (self.assessment().term(), self.assessment().revision());
        let history = self.history_id().map_or_default(|id| format!(", history ID {id}"));
        add("Cluster", vec![format!("{:x}, term {term}, revision {revision}{history}", self.cluster)]);
        lines.push(String::new());
        lines.extend(self.node_table(LINES_MAX.saturating_sub(lines.len() + 1)));
        lines.join("\n") + "\n"
    }

    fn condition(&self) -> String {
        match (self.assessment().availability(), self.failures_left(), &self.read) {
            (Availability::Unavailable(reason), ..) => format!("UNAVAILABLE: {reason}"),
            (Availability::PartlyLost { lost, all }, ..) => {
                format!("PARTLY UNAVAILABLE: requests for {lost} of {all} partitions fail")
            }
            (Availability::Damaged, ..) => format!("PARTLY UNAVAILABLE: {NO_INTACT_REPLICA}"),
            (Availability::Leaderless(partitions), ..) => format!("PARTLY UNAVAILABLE: {partitions}"),
            (Availability::ReadOnly, ..) if self.assessment().is_fenced => "READ-ONLY: writes are refused".to_owned(),
            (Availability::ReadOnly, ..) => "READ-ONLY: writes that need disk space are refused".to_owned(),
            (Availability::AtRisk, ..) => "AT RISK: available, but cannot lose another node".to_owned(),
            (Availability::Available, spare, read) => {
                let spare = if spare == 1 { "1 node".to_owned() } else { format!("{spare} nodes") };
                let took = read.iter().map(|took| format!("; a read took {}", rounded(*took))).collect::<String>();
                format!("available, and can lose {spare}{took}")
            }
        }
    }

    /// What has needed attention, which may be over and would otherwise go unnoticed.
    fn recent_warnings(&self) -> Option<String> {
        let kinds: BTreeSet<_> = self.warnings.iter().map(|event| printable(&event.kind)).collect();
        let count = match self.warnings.len() {
            0 => return None,
            1 => "1 warning".to_owned(),
            count => format!("{count} warnings"),
        };
        Some(format!("{count} ({}); see `sinew events --since 1h`", abridged(kinds.into_iter())))
    }

    fn node_counts(&self) -> String {
        let (responding, all) = (self.members.iter().filter(|it| it.status.is_ok()).count(), self.members.len());
        let leader = self.assessment().leader().map_or("no leader".to_owned(), |it| format!("{} leads", self.name(it)));
        format!("{responding} of {all} respond; {leader}")
    }

    /// All running changes, as one line.
    fn progress(&self) -> Option<String> {
        let behind = self.members.iter().filter(|it| self.is_behind(it)).map(|it| it.member.id).collect::<Vec<_>>();
        let behind = (!behind.is_empty()).then(|| format!("catching up: {}", self.names(&behind)));
        let parts: Vec<String> = self.managed().into_iter().flat_map(Listing::progress).chain(behind).collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    fn is_behind(&self, entry: &MemberStatus) -> bool {
        entry.status.as_ref().is_ok_and(|status| self.assessment().lag(status) > LAG_ENTRIES_MAX)
    }

    /// At most `lines` lines. If not all nodes fit, those that need attention come first.
    fn node_table(&self, lines: usize) -> Vec<String> {
        let state = |entry: &MemberStatus| match (self.listing().and_then(|it| it.node(entry.member.id)), &entry.status)
        {
            (Some(node), Err(_)) if node.state() == State::Dead => Listing::describe_state(node),
            (_, Err(_)) => "no response".to_owned(),
            (Some(node), Ok(_)) if !node.reachable => "cut off".to_owned(),
            (_, Ok(_)) if self.is_behind(entry) => "catching up".to_owned(),
            (Some(node), Ok(_)) => Listing::describe_state(node),
            (None, Ok(_)) => if entry.member.is_learner { "learner" } else { "serving" }.to_owned(),
        };
        let row = |entry: &MemberStatus| {
            let node = self.listing().and_then(|listing| listing.node(entry.member.id));
            let size = entry.status.as_ref().ok().map(|status| bytes(status.db_size.try_into().unwrap_or(0)));
            let [replicas, size] =
                [node.map(|it| it.replicas.to_string()), size].map(|it| it.unwrap_or("-".to_owned()));
            [self.name(entry.member.id), state(entry), replicas, size, printable(&entry.url)]
        };
        let (mut rows, fitting): (Vec<_>, _) = (self.members.iter().map(row).collect(), lines.max(2));
        let omitted = (rows.len() > fitting).then(|| {
            rows.sort_by_key(|row| row[1] == "serving");
            format!("and {} more: see {FULL_REPORT}", rows.drain(fitting - 1..).count())
        });
        rows.insert(0, ["NAME", "STATE", "REPLICAS", "SIZE", "ENDPOINT"].map(str::to_owned));
        let [a, b, c, d] = [0, 1, 2, 3].map(|at| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0));
        let line = |[name, state, replicas, size, url]: &[String; 5]| {
            format!("{name:<a$}  {state:<b$}  {replicas:>c$}  {size:>d$}  {url}")
        };
        rows.iter().map(line).chain(omitted).collect()
    }
}

fn partition_counts(listing: &Listing) -> String {
    let settings = listing.settings();
    let mut text = format!("{}, replication factor {}", listing.response.partitions.len(), settings.replication_factor);
    text.push_str(if settings.auto.is_some() { ", split and merged automatically" } else { "" });
    let unavailable = listing.partitions_with(Health::Unavailable);
    if !unavailable.is_empty() {
        text.push_str(&format!("; no majority in {}", abridged(unavailable.iter().map(u32::to_string))));
    }
    if let count @ 1.. = listing.partitions_with(Health::UnderReplicated).len() {
        text.push_str(&format!("; {count} under-replicated"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::tests::{member, report};
    use super::*;

    fn cluster(nodes: u64, down: &[u64], listing: Listing) -> Report {
        let members = (1..=nodes).map(|id| member(id, (!down.contains(&id)).then_some(9), false)).collect();
        Report { placement: Ok(Some(listing)), ..report(members, true) }
    }

    #[test]
    fn lost_nodes_are_the_cause_and_their_consequences_are_counted() {
        let mut listing = Listing::example(5, &[&[1, 2, 4], &[3, 4, 5]]);
        listing.response.nodes[3..].iter_mut().for_each(|node| node.reachable = false);
        listing.response.partitions[0].set_health(Health::UnderReplicated);
        listing.response.partitions[1].set_health(Health::Unavailable);
        let mut report = cluster(5, &[4, 5], listing);
        report.members[0].status.as_mut().expect("it responds").errors.push("a replica is missing in 1".to_owned());
        let expected = "\
Cause           m4, m5 do not respond (Connection refused)
Next            start the missing nodes, or see `sinew partition recover`
Status          PARTLY UNAVAILABLE: requests for 1 of 2 partitions fail
Nodes           3 of 5 respond; m1 leads
Partitions      2, replication factor 3; no majority in 2; 1 under-replicated
Cluster         c, term 2, revision 7

NAME  STATE        REPLICAS   SIZE  ENDPOINT
m1    serving             1  20 kB  http://127.0.0.1:1
m2    serving             1  20 kB  http://127.0.0.1:2
m3    serving             1  20 kB  http://127.0.0.1:3
m4    no response         2      -  http://127.0.0.1:4
m5    no response         1      -  http://127.0.0.1:5
";
        assert_eq!(report.summary(), expected);
    }

    #[test]
    fn a_scale_out_to_fifty_nodes_fits_on_one_screen() {
        let listing = Listing::example(50, &[&[1, 2, 3][..]; 40]);
        let listing = (1..=40).fold(listing, |it, number| it.with_move(number, (1, u64::from(number) + 3), 500, 500));
        let mut report = cluster(50, &[49], listing);
        for entry in &mut report.members[..9] {
            entry.status.as_mut().expect("it responds").errors.push(format!("error {}", entry.member.id));
        }
        let summary = report.summary();
        assert_eq!(summary.lines().count(), LINES_MAX, "{summary}");
        assert!(summary.lines().all(|line| line.len() <= 80), "{summary}");
        assert!(summary.contains("\nIn progress     40 replicas to move, 20 kB to copy\n"), "{summary}");
        assert!(summary.contains("ENDPOINT\nm49   no response"), "{summary}");
    }

    #[test]
    fn an_idle_drained_node_can_replace_a_lost_one() {
        let mut listing = Listing::example(4, &[&[1, 2, 3], &[1, 2, 3]]);
        listing.response.nodes[3].set_state(State::Drained);
        let summary = cluster(4, &[3], listing).summary();
        assert!(summary.contains("Next            start it, or `sinew node drain --cancel m4`\n"), "{summary}");
    }
}
