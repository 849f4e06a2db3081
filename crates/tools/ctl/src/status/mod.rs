//! `sinew status`: a summary of the cluster's health for operators.
//!
//! It reports availability, the number of further failures tolerated, the leader, lagging members and problems. The
//! data comes from the members (`Maintenance.Status` of each, `Cluster.MemberList`, `Nodes.Availability`) and from one
//! linearizable read, so availability is observed and not inferred. [`Assessment`] draws the conclusions.
//!
//! Scripts match the labels and the lines of the full report, in text and in JSON, so their wording must not change.

pub(crate) mod command;
mod copies;
#[cfg(test)]
mod findings_tests;
mod sections;
mod summary;
mod zones;

use std::collections::BTreeMap;
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::{Member, StatusResponse};
use api::sinew::v1::partition_placement::Health;
use api::sinew::v1::{
    AdviseRequest, AdviseResponse, ClusterEvent, ImportStatusRequest, LimitStatus, ListEventsRequest,
    ListLimitsRequest, ReplicationStatusResponse,
};
use base::HistoryId;
use connect::assessment::{Assessment, Availability, Diagnosis, Observed, ZoneLoss};
use connect::client::{AttemptError, Kind, RECEIVE_BYTES_DEFAULT};
use connect::server_error::ServerError;
use connect::{Client, Failure, Settings, for_each};
use tokio::time::Instant;

use crate::limit;
use crate::nodes::{Listing, growth};
use crate::print::{Object, abridged, bytes, duration, grid, list};
use crate::quote::printable;

const NO_INTACT_REPLICA: &str = "writes are refused where every running replica is damaged";

/// The status of the cluster.
struct Report {
    cluster: u64,
    members: Vec<MemberStatus>,
    /// The replicas and votes of the members; `None` if the server does not report them.
    placement: Result<Option<Listing>, String>,
    /// The revision up to which a standby has imported; `None` for other clusters.
    import_cursor: Result<Option<i64>, String>,
    /// Why and how to add partitions, if that would help.
    advice: Option<AdviseResponse>,
    limits: Vec<LimitStatus>,
    /// The backups, the lag of a standby, and the fence.
    replication: Result<ReplicationStatusResponse, String>,
    /// The events of the last hour that needed attention. They are fetched only for the summary.
    warnings: Vec<ClusterEvent>,
    /// The duration of a linearizable read, or why it failed.
    read: Result<Duration, String>,
}

/// The reason shown for a member without a client URL. Members exchange their client URLs when they connect.
pub(crate) const UNREACHED: &str = "has not been reached yet";

/// One member.
struct MemberStatus {
    member: Member,
    /// The URL that was queried; empty if the member has none.
    url: String,
    status: Result<StatusResponse, AttemptError>,
}

impl MemberStatus {
    /// Counts a response only if it comes from this member of this cluster.
    fn verified(cluster: u64, member: Member, url: String, status: Result<StatusResponse, AttemptError>) -> Self {
        let status = status.and_then(|status| match status.header {
            Some(header) if (header.cluster_id, header.member_id) != (cluster, member.id) => {
                let which = if header.cluster_id == cluster { "this" } else { "another" };
                let (url, id) = (printable(&url), header.member_id);
                Err(AttemptError::Unreachable(format!("{url} leads to member {id:x} of {which} cluster")))
            }
            _ => Ok(status),
        });
        Self { member, url, status }
    }
}

impl Report {
    async fn current(settings: &Settings) -> Result<Self, Failure> {
        let report = Self::gather(settings).await?;
        // The read has waited for an election, so the statuses of the members are out of date.
        if report.read.is_ok() && report.assessment().leader().is_none() {
            Self::gather(settings).await
        } else {
            Ok(report)
        }
    }

    async fn gather(settings: &Settings) -> Result<Self, Failure> {
        let client = Client::new(settings);
        // A serializable read, because the list is also needed when there is no quorum.
        let known = match client.members(false).await {
            Ok(known) => known,
            Err(failure) if failure.server_error() == Some(ServerError::Repairing) => {
                return Err(with_problems(&client, settings, failure).await);
            }
            Err(failure) => return Err(with_advice(failure)),
        };
        let mut members = known.members;
        members.sort_by(|one, other| (&one.name, one.id).cmp(&(&other.name, other.id)));
        let urls: Vec<String> =
            members.iter().map(|member| member.client_urls.first().cloned().unwrap_or_default()).collect();
        let statuses = for_each(&urls, |url| {
            let client = client.only(&url);
            async move {
                if url.is_empty() {
                    return Err(AttemptError::Unreachable(UNREACHED.to_owned()));
                }
                client.try_status().await
            }
        });
        let read = async {
            let started = Instant::now();
            let request = crate::store::probe();
            match client.try_call(Kind::Read, request, RECEIVE_BYTES_DEFAULT).await {
                Ok(_) => Ok(started.elapsed()),
                // Permissions and the fence are checked through the quorum, so a refusal also proves availability.
                Err(error) if error.server_error() == Some(ServerError::PermissionDenied) => Ok(started.elapsed()),
                Err(error) if error.has_code(ErrorCode::Fenced) => Ok(started.elapsed()),
                Err(error) => Err(error.to_string()),
            }
        };
        let (statuses, read, placement, import_cursor, advice, limits, replication) = tokio::join!(
            statuses,
            read,
            Listing::fetch_availability(&client),
            import_cursor(&client),
            advice(&client),
            limits(&client),
            copies::fetch(&client)
        );
        let placement = placement.map_err(Failure::reason);
        let cluster = known.header.map_or(0, |header| header.cluster_id);
        let members = members
            .into_iter()
            .zip(urls)
            .zip(statuses)
            .map(|((member, url), status)| MemberStatus::verified(cluster, member, url, status))
            .collect();
        let warnings = Vec::new();
        Ok(Self { cluster, members, placement, import_cursor, advice, limits, replication, warnings, read }
            .reconciled())
    }

    /// Corrects the view of a member that cannot connect to running nodes. Their partitions must not be recovered.
    fn reconciled(mut self) -> Self {
        let disconnected = self.assessment().disconnected_partitions();
        if let (Ok(Some(listing)), false) = (&mut self.placement, disconnected.is_empty()) {
            let partitions = listing.response.partitions.iter_mut().filter(|it| disconnected.contains(&it.number));
            partitions.for_each(|partition| partition.set_health(Health::UnderReplicated));
            listing.response.waiting.clear();
        }
        self
    }

    /// Whether requests succeed, writes included. For a standby, these are the writes of its import.
    fn is_available(&self) -> bool {
        matches!(self.assessment().availability(), Availability::Available | Availability::AtRisk)
    }

    fn assessment(&self) -> Assessment<'_> {
        let members = self.members.iter().map(|entry| Observed {
            id: entry.member.id,
            is_learner: entry.member.is_learner,
            status: entry.status.as_ref().ok(),
        });
        Assessment {
            members: members.collect(),
            placement: self.listing().map(|listing| &listing.response),
            read_failure: self.read.as_ref().err().map(String::as_str),
            is_fenced: self.replication.as_ref().is_ok_and(|replication| replication.fenced_for != 0),
        }
    }

    fn diagnosis(&self) -> Diagnosis<'_> {
        Diagnosis {
            assessment: self.assessment(),
            names: self.members.iter().map(|it| (it.member.id, it.member.name.as_str())).collect(),
            failures: self.members.iter().filter_map(|it| Some((it.member.id, it.status.as_ref().err()?))).collect(),
            placement_failure: self.placement.as_ref().err(),
            is_standby: self.import_cursor.as_ref().map(Option::is_some),
            limits: &self.limits,
            configured: self.listing().map_or_default(|listing| listing.response.nodes.as_slice()),
            replication: self.replication.as_ref(),
        }
    }

    fn zone_losses(&self) -> BTreeMap<&str, ZoneLoss> {
        self.listing().map_or_default(|listing| self.assessment().zone_losses(&listing.response.nodes))
    }

    fn history_id(&self) -> Option<HistoryId> {
        HistoryId::new(self.replication.as_ref().ok()?.history_id)
    }

    fn listing(&self) -> Option<&Listing> {
        self.placement.as_ref().ok()?.as_ref()
    }

    /// The placement, if the cluster manages it. Otherwise every voter of the member list votes in every partition.
    fn managed(&self) -> Option<&Listing> {
        self.listing().filter(|listing| listing.settings().managed)
    }

    /// The placement, if it says more than that every member holds the only partition.
    fn shown_placement(&self) -> Option<&Listing> {
        self.listing().filter(|listing| listing.settings().managed || listing.response.partitions.len() > 1)
    }

    fn voters(&self) -> usize {
        self.assessment().voters().len()
    }

    fn failures_left(&self) -> usize {
        self.assessment().failures_left()
    }

    fn name(&self, id: u64) -> String {
        let known = self.members.iter().find(|entry| entry.member.id == id && !entry.member.name.is_empty());
        known.map_or_else(|| format!("{id:x}"), |entry| printable(&entry.member.name))
    }

    fn names(&self, ids: &[u64]) -> String {
        abridged(ids.iter().map(|id| self.name(*id)))
    }

    /// The availability line. "yes" means that no action is needed.
    fn availability(&self) -> String {
        let (alive, voters) = (self.assessment().voters_alive(), self.voters());
        let voters_up = format!("{alive} of {voters} voters answer");
        match self.assessment().availability() {
            Availability::PartlyLost { lost, all } => {
                format!("IN PARTS, {voters_up}; no majority in {lost} of {all} partitions")
            }
            Availability::Unavailable(reason) => format!("NO, {voters_up}; {reason}"),
            Availability::ReadOnly if self.assessment().is_fenced => {
                format!("FOR READS ONLY, {voters_up}; writes are refused, see below")
            }
            Availability::ReadOnly => {
                format!("FOR READS ONLY, {voters_up}; writes that need space are refused, see below")
            }
            Availability::Damaged => format!("IN PARTS, {voters_up}; {NO_INTACT_REPLICA}"),
            Availability::Leaderless(partitions) => format!("IN PARTS, {voters_up}; {partitions}"),
            Availability::AtRisk => format!("AT RISK, {voters_up}; requests succeed until the next member fails"),
            Availability::Available => {
                let took = self.read.as_ref().expect("a cluster is available only if the read has succeeded");
                format!("yes, {voters_up}; a read through the quorum took {}", duration(*took))
            }
        }
    }

    fn text(&self) -> String {
        let (available, sections) = (self.availability(), self.sections());
        let left = match (self.read.is_ok(), self.failures_left()) {
            (false, _) => "none".to_owned(),
            (true, 0) if self.voters() == 1 => "none: there is only one voter".to_owned(),
            (true, 0) if self.managed().is_some_and(|listing| listing.response.partitions.len() > 1) => {
                "none: the next failed member may stop a partition".to_owned()
            }
            (true, 0) => "none: the next failed member stops the cluster".to_owned(),
            (true, 1) => "1 member".to_owned(),
            (true, count) => format!("{count} members"),
        };
        let leader = self.assessment().leader().map_or_else(|| "nobody".to_owned(), |leader| self.name(leader));
        let term = self.assessment().term();
        let mut text = format!(
            "Cluster         {:x}\nAvailable       {available}\nCan still lose  {left}\n\
             Leader          {leader}, term {term}\nRevision        {}\n",
            self.cluster,
            self.assessment().revision()
        );
        if let Ok(Some(cursor)) = self.import_cursor {
            text.push_str(&format!(
                "Standby         imported up to revision {cursor}; writes are refused until `sinew migrate --finish`\n"
            ));
        }
        if let Some(listing) = self.shown_placement() {
            let (count, settings) = (listing.response.partitions.len(), listing.settings());
            let paused = if settings.paused { ", moves are paused" } else { "" };
            let auto = if settings.auto.is_some() { ", split and merged automatically" } else { "" };
            text.push_str(&format!(
                "Partitions      {count}, replication factor {}{paused}{auto}\n",
                settings.replication_factor
            ));
        }
        let mut lines = |title: &str, lines: Vec<String>, none: &str| {
            let lines = if lines.is_empty() { vec![none.to_owned()] } else { lines };
            for (number, line) in lines.iter().enumerate() {
                text.push_str(&format!("{:<16}{line}\n", if number == 0 { title } else { "" }));
            }
        };
        if let Some(line) = zones::line(&self.zone_losses()) {
            lines("Zones", vec![line], "");
        }
        if !self.limits.is_empty() {
            lines("Limits", self.limits.iter().map(limit::summary).collect(), "");
        }
        for (title, copies) in self.replication.iter().flat_map(copies::sections) {
            lines(title, copies, "");
        }
        self.history_id().iter().for_each(|id| lines("History ID", vec![id.to_string()], ""));
        if !sections.warnings.is_empty() {
            lines("Warnings", sections.warnings, "");
        }
        lines("Moving", sections.moving, "nothing");
        lines("Trouble", sections.trouble, "none");
        if let Some(advice) = &self.advice {
            match (printable(&advice.finding), printable(&advice.command)) {
                (finding, command) if command.is_empty() => lines("Advice", vec![finding], ""),
                (finding, command) => lines("Advice", vec![format!("{finding}; run:"), command], ""),
            }
        }
        text.push('\n');
        text.push_str(&self.table());
        text
    }

    fn table(&self) -> String {
        let rows: Vec<Vec<String>> = self.members.iter().map(|entry| self.row(entry)).collect();
        let mut titles = vec!["NAME", "ID", "ROLE", "VERSION", "DB SIZE", "IN USE", "APPLIED", "LAG", "ENDPOINT"];
        if self.shown_placement().is_some() {
            titles.extend(["VOTER", "REPLICAS"]);
        }
        grid(&titles, &rows)
    }

    fn row(&self, entry: &MemberStatus) -> Vec<String> {
        let mut row =
            vec![printable(&entry.member.name), format!("{:x}", entry.member.id), self.role(entry).to_owned()];
        match &entry.status {
            Ok(status) => row.extend([
                status.version.clone(),
                bytes(status.db_size.try_into().unwrap_or(0)),
                bytes(status.db_size_in_use.try_into().unwrap_or(0)),
                status.raft_applied_index.to_string(),
                self.assessment().lag(status).to_string(),
            ]),
            Err(_) => row.extend(std::iter::repeat_n("-".to_owned(), 5)),
        }
        row.push(entry.url.clone());
        if let Some(listing) = self.shown_placement() {
            row.push(if self.assessment().voters().contains(&entry.member.id) { "yes" } else { "no" }.to_owned());
            row.push(listing.node(entry.member.id).map_or_else(|| "-".to_owned(), |node| node.replicas.to_string()));
        }
        row
    }

    fn role(&self, entry: &MemberStatus) -> &'static str {
        if entry.status.is_err() {
            "silent"
        } else if entry.member.is_learner {
            "learner"
        } else if self.assessment().leader() == Some(entry.member.id) {
            "leader"
        } else {
            "follower"
        }
    }

    fn json(&self) -> String {
        let strings = |lines: Vec<String>| {
            list(lines.iter().map(|line| serde_json::Value::from(line.as_str()).to_string()))
                .unwrap_or_else(|| "[]".to_owned())
        };
        let (mut object, sections) = (Object::new(), self.sections());
        object.always_text("cluster_id", &format!("{:x}", self.cluster));
        object.raw("available", Some(self.is_available().to_string()));
        object.raw("refuses_writes", Some(self.assessment().refuses_writes().to_string()));
        match &self.read {
            Ok(took) => object.raw("read_microseconds", Some(took.as_micros().to_string())),
            Err(reason) => object.always_text("unavailable_because", reason),
        }
        object.raw("voters", Some(self.voters().to_string()));
        object.raw("voters_answering", Some(self.assessment().voters_alive().to_string()));
        object.raw("failures_left", Some(self.failures_left().to_string()));
        object.raw(
            "leader",
            Some(self.assessment().leader().map_or("null".to_owned(), |leader| format!("\"{leader:x}\""))),
        );
        object.raw("revision", Some(self.assessment().revision().to_string()));
        if let Ok(cursor) = self.import_cursor {
            object.raw("standby", Some(cursor.is_some().to_string()));
            object.raw("import_cursor", cursor.map(|cursor| cursor.to_string()));
        }
        if let Some(listing) = self.listing() {
            object.raw("partitions", Some(listing.response.partitions.len().to_string()));
            object.always_text("replication_factor", &listing.settings().replication_factor);
        }
        let growth = self.listing().and_then(|listing| listing.response.growth.as_ref());
        object.raw("growth", growth.map(|growth| growth::json(growth).to_string()));
        let advice = self.advice.iter().map(|it| serde_json::json!({ "finding": it.finding, "command": it.command }));
        object.raw("advice", Some(advice.collect::<serde_json::Value>().to_string()));
        object.raw("moving", Some(strings(sections.moving)));
        object.raw("trouble", Some(strings(sections.trouble)));
        let members = list(self.members.iter().map(|entry| self.member_json(entry)));
        object.raw("members", Some(members.unwrap_or_else(|| "[]".to_owned())));
        object.raw("limits", (!self.limits.is_empty()).then(|| limit::to_json(&self.limits).to_string()));
        self.replication.iter().for_each(|replication| copies::add_json(&mut object, replication));
        object.raw("warnings", Some(strings(sections.warnings)));
        object.raw("history_id", self.history_id().map(|id| format!("\"{id}\"")));
        object.raw("zones", zones::to_json(&self.zone_losses()));
        let mut text = object.finish();
        text.push('\n');
        text
    }

    fn member_json(&self, entry: &MemberStatus) -> String {
        let mut object = Object::new();
        object.always_text("id", &format!("{:x}", entry.member.id));
        object.always_text("name", &entry.member.name);
        object.always_text("endpoint", &entry.url);
        object.always_text("role", self.role(entry));
        object.raw("voter", Some(self.assessment().voters().contains(&entry.member.id).to_string()));
        let node = self.listing().and_then(|listing| listing.node(entry.member.id));
        object.raw("replicas", node.map(|node| node.replicas.to_string()));
        if let Ok(status) = &entry.status {
            object.always_text("version", &status.version);
            object.raw("db_size_bytes", Some(status.db_size.to_string()));
            object.raw("db_size_in_use_bytes", Some(status.db_size_in_use.to_string()));
            object.raw("term", Some(status.raft_term.to_string()));
            object.raw("applied_index", Some(status.raft_applied_index.to_string()));
            object.raw("lag_entries", Some(self.assessment().lag(status).to_string()));
        }
        object.finish()
    }
}

/// The cursor, if the cluster is a standby. The read is serializable, so that it also works without a quorum.
async fn import_cursor(client: &Client) -> Result<Option<i64>, String> {
    match client.call(Kind::Read, ImportStatusRequest { serializable: true }).await {
        Ok(status) => Ok(status.importing.then_some(status.cursor)),
        Err(failure) if failure.server_error() == Some(ServerError::Unimplemented) => Ok(None),
        Err(failure) => Err(failure.reason()),
    }
}

/// There is none for a user without the root role, because it names keys, or from a server without the call. Any other
/// failure affects the rest of the report too, which shows it.
async fn advice(client: &Client) -> Option<AdviseResponse> {
    client.call(Kind::Read, AdviseRequest {}).await.ok().filter(|advice| !advice.finding.is_empty())
}

/// As with [`advice`], there are none for some users and servers.
async fn limits(client: &Client) -> Vec<LimitStatus> {
    client.call(Kind::Read, ListLimitsRequest {}).await.map_or_default(|response| response.limits)
}

/// As with [`advice`], there are none from some servers.
async fn warnings(client: &Client) -> Vec<ClusterEvent> {
    let request = ListEventsRequest { after: 0, since_unix_ms: archive::time::now_ms().saturating_sub(3_600_000) };
    let events = client.call(Kind::Read, request).await.map_or_default(|response| response.events);
    events.into_iter().filter(|event| event.warning).collect()
}

/// Explains how to authenticate if the request had no user.
fn with_advice(failure: Failure) -> Failure {
    if failure.server_error() != Some(ServerError::UserNameEmpty) {
        return failure;
    }
    failure.map_text(|text| text + "; authentication is enabled: add --user NAME, or set SINEW_USER")
}

/// Adds what the endpoints report about themselves. A member responds to that even while it refuses all other calls.
async fn with_problems(client: &Client, settings: &Settings, failure: Failure) -> Failure {
    let statuses = for_each(&settings.endpoints, |url| {
        let client = client.only(&url);
        async move { client.try_status().await }
    });
    let mut lines = vec![failure.reason()];
    for (url, status) in settings.endpoints.iter().zip(statuses.await) {
        let problems = status.map_or_else(|error| vec![error.to_string()], |status| status.errors);
        lines.extend(problems.iter().map(|problem| format!("{}: {}", printable(url), printable(problem))));
    }
    Failure::Request(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::ResponseHeader;
    use api::sinew::v1::node::State;

    use super::*;

    pub(super) fn member(id: u64, applied: Option<u64>, is_learner: bool) -> MemberStatus {
        let status = StatusResponse {
            header: Some(ResponseHeader { revision: 7, ..ResponseHeader::default() }),
            version: "3.7.1".to_owned(),
            db_size: 20_000,
            db_size_in_use: 10_000,
            leader: 1,
            raft_index: applied.unwrap_or(0),
            raft_term: 2,
            raft_applied_index: applied.unwrap_or(0),
            ..StatusResponse::default()
        };
        MemberStatus {
            member: Member { id, name: format!("m{id}"), is_learner, ..Member::default() },
            url: format!("http://127.0.0.1:{id}"),
            status: applied.map(|_| status).ok_or_else(|| AttemptError::Unreachable("Connection refused".to_owned())),
        }
    }

    pub(super) fn report(members: Vec<MemberStatus>, available: bool) -> Report {
        let read = if available { Ok(Duration::from_millis(2)) } else { Err("etcdserver: no leader".to_owned()) };
        Report {
            cluster: 0xc,
            members,
            placement: Ok(None),
            import_cursor: Ok(None),
            advice: None,
            limits: Vec::new(),
            replication: Ok(ReplicationStatusResponse::default()),
            warnings: Vec::new(),
            read,
        }
    }

    #[test]
    fn report_of_a_healthy_cluster() {
        let report =
            report(vec![member(1, Some(9), false), member(2, Some(9), false), member(3, Some(8), false)], true);
        let expected = "\
Cluster         c
Available       yes, 3 of 3 voters answer; a read through the quorum took 2ms
Can still lose  1 member
Leader          m1, term 2
Revision        7
Moving          nothing
Trouble         none

+------+----+----------+---------+---------+--------+---------+-----+--------------------+
| NAME | ID |   ROLE   | VERSION | DB SIZE | IN USE | APPLIED | LAG |      ENDPOINT      |
+------+----+----------+---------+---------+--------+---------+-----+--------------------+
|   m1 |  1 |   leader |   3.7.1 |   20 kB |  10 kB |       9 |   0 | http://127.0.0.1:1 |
|   m2 |  2 | follower |   3.7.1 |   20 kB |  10 kB |       9 |   0 | http://127.0.0.1:2 |
|   m3 |  3 | follower |   3.7.1 |   20 kB |  10 kB |       8 |   1 | http://127.0.0.1:3 |
+------+----+----------+---------+---------+--------+---------+-----+--------------------+
";
        assert_eq!(report.text(), expected);
    }

    #[test]
    fn failures_left_counts_responding_voters() {
        let voters = |alive: usize, all: usize| {
            let members = (1..=all).map(|id| member(id as u64, (id <= alive).then_some(9), false)).collect();
            report(members, true).failures_left()
        };
        assert_eq!([voters(1, 1), voters(2, 3), voters(3, 3), voters(5, 5), voters(4, 5)], [0, 0, 1, 2, 1]);
        let with_learner = report(vec![member(1, Some(9), false), member(2, Some(9), true)], true);
        assert_eq!((with_learner.voters(), with_learner.failures_left()), (1, 0));
    }

    /// Seven members, of which the first three vote in group 0.
    fn managed(down: u64, placement: &[&[u64]]) -> Report {
        let members = (1..=7).map(|id| member(id, (id != down).then_some(9), false)).collect();
        Report { placement: Ok(Some(Listing::example(7, placement))), ..report(members, true) }
    }

    #[test]
    fn failures_left_is_limited_by_the_weakest_group() {
        assert_eq!([7, 4].map(|down| managed(down, &[&[1, 2, 3], &[2, 3, 4]]).failures_left()), [1, 0]);
        assert_eq!(managed(7, &[&[1], &[2]]).failures_left(), 0);
        assert_eq!([0, 1].map(|down| managed(down, &[&[3, 4, 5, 6, 7]]).failures_left()), [1, 0]);
    }

    #[test]
    fn a_group_needs_an_intact_replica() {
        let with_damage = |down, damaged: &[usize]| {
            let mut report = managed(down, &[&[1, 2, 3], &[4, 5, 6]]);
            for id in damaged {
                let status = report.members[id - 1].status.as_mut().expect("it responds");
                status.errors.push("stored data is damaged: a table".to_owned());
            }
            (report.failures_left(), report.availability().split(',').next().map_or_default(str::to_owned))
        };
        assert_eq!(with_damage(0, &[1, 4]), (1, "yes".to_owned()));
        assert_eq!(with_damage(0, &[4, 5]), (0, "AT RISK".to_owned()));
        assert_eq!(with_damage(6, &[4, 5]), (0, "IN PARTS".to_owned()));
    }

    #[test]
    fn a_failed_member_without_a_vote_in_group_0_affects_its_partitions() {
        let mut report = managed(4, &[&[1, 2, 3], &[2, 3, 4]]);
        assert!(report.availability().starts_with("AT RISK, 3 of 3"), "{}", report.availability());
        let listing = report.placement.as_mut().ok().and_then(Option::as_mut).expect("a listing");
        listing.response.partitions[1].set_health(Health::Unavailable);
        report.read = Err("context deadline exceeded".to_owned());
        assert_eq!(report.availability(), "IN PARTS, 3 of 3 voters answer; no majority in 1 of 2 partitions");
        assert!(report.sections().trouble[1].starts_with("partition 2: no majority") && !report.is_available());
    }

    #[test]
    fn a_successful_read_does_not_hide_partitions_without_a_majority() {
        let mut report = managed(4, &[&[4], &[4]]);
        for (partition, expected) in [(0, "IN PARTS, 3 of 3"), (1, "NO, 3 of 3")] {
            let listing = report.placement.as_mut().ok().and_then(Option::as_mut).expect("a listing");
            listing.response.partitions[partition].set_health(Health::Unavailable);
            assert!(report.availability().starts_with(expected) && !report.is_available(), "{}", report.availability());
        }
    }

    #[test]
    fn a_partition_whose_nodes_respond_is_not_lost() {
        let mut report = managed(0, &[&[1, 2, 3], &[3, 4, 5]]);
        let listed = &mut report.placement.as_mut().ok().and_then(Option::as_mut).expect("a listing").response;
        listed.nodes[3..5].iter_mut().for_each(|node| node.reachable = false);
        listed.partitions[1].set_health(Health::Unavailable);
        listed.waiting = "partition 2 has no live majority: run `sinew partition recover 2 --unsafe`".to_owned();
        let text = report.reconciled().text();
        assert!(text.contains("m5 runs, but another member cannot connect") && !text.contains("recover"), "{text}");
    }

    #[test]
    fn a_node_whose_replicas_are_rebuilt_needs_no_replacement() {
        let mut report = managed(7, &[&[1, 2, 3]]);
        assert!(report.sections().trouble[0].ends_with("replace it if its data is lost"));
        let listing = report.placement.as_mut().ok().and_then(Option::as_mut).expect("a listing");
        listing.response.nodes[6].set_state(State::Dead);
        assert!(report.sections().trouble[0].ends_with("on other nodes now: start it, or run `sinew node remove 7`"));
    }

    #[test]
    fn problems_and_lagging_members_are_reported() {
        let members = vec![
            member(1, Some(5_000), false),
            member(2, Some(10), false),
            member(3, None, false),
            member(4, Some(4_000), true),
        ];
        let report = report(members, true);
        assert_eq!(
            report.sections().moving,
            ["m2 catches up, 4990 entries behind", "m4 is a learner, 1000 entries behind"]
        );
        let silent = "m3 does not answer: Connection refused; start it, or replace it if its data is lost";
        assert_eq!(report.sections().trouble, [silent]);
    }

    #[test]
    fn a_member_that_rejects_the_request_is_not_reported_as_down() {
        let anonymous = tonic::Status::invalid_argument("etcdserver: user name is empty");
        for error in [AttemptError::Refused(anonymous), AttemptError::Tls("no cipher suite in common".to_owned())] {
            let reason = error.to_string();
            let refusing = MemberStatus { status: Err(error), ..member(2, None, false) };
            let reported = report(vec![member(1, Some(9), false), refusing], true).sections().trouble;
            assert_eq!(reported, [format!("m2 runs, and does not tell how it is: {reason}")]);
        }
    }

    #[test]
    fn another_server_at_the_address_of_a_member_does_not_count() {
        for (cluster_id, member_id, availability, problem) in [
            (0xc, 3, "yes, 3 of 3", ""),
            (0xd, 3, "AT RISK, 2 of 3", "m3 does not answer: http://127.0.0.1:3 leads to member 3 of another cluster"),
            (0xc, 1, "AT RISK, 2 of 3", "m3 does not answer: http://127.0.0.1:3 leads to member 1 of this cluster"),
        ] {
            let MemberStatus { member: listed, url, status } = member(3, Some(9), false);
            let header = Some(ResponseHeader { cluster_id, member_id, ..ResponseHeader::default() });
            let third = MemberStatus::verified(0xc, listed, url, status.map(|it| StatusResponse { header, ..it }));
            let report = report(vec![member(1, Some(9), false), member(2, Some(9), false), third], true);
            assert!(report.availability().starts_with(availability), "{}", report.availability());
            assert_eq!(report.sections().trouble.concat().split(';').next(), Some(problem));
        }
    }

    #[test]
    fn availability_is_yes_only_if_no_action_is_needed() {
        let three = |third| vec![member(1, Some(9), false), member(2, Some(9), false), member(3, third, false)];
        assert!(report(three(Some(9)), true).availability().starts_with("yes, 3 of 3"));
        let risky = report(three(None), true);
        assert!(risky.availability().starts_with("AT RISK, 2 of 3") && risky.is_available());
        assert!(report(vec![member(1, Some(9), false)], true).availability().starts_with("yes, 1 of 1"));

        let mut members = three(Some(9));
        for entry in &mut members {
            entry.status.as_mut().expect("it responds").errors = vec!["memberID:2 alarm:NOSPACE ".to_owned()];
        }
        let full = report(members, true);
        assert!(full.availability().starts_with("FOR READS ONLY, 3 of 3") && !full.is_available());
        let problems = full.sections().trouble;
        assert!(problems.len() == 1 && problems[0].starts_with("m2 has a disk that is nearly full"), "{problems:?}");
        let json: serde_json::Value = serde_json::from_str(&full.json()).expect("JSON");
        assert!(json["refuses_writes"] == true && json["failures_left"] == 1, "{json}");
    }

    #[test]
    fn a_full_node_stops_writes_only_if_it_has_a_replica() {
        for (full, expected) in [(3, "FOR READS ONLY"), (7, "yes")] {
            let mut report = managed(0, &[&[1, 2, 3]]);
            let alarm = format!("memberID:{full} alarm:NOSPACE ");
            report.members[0].status.as_mut().expect("it responds").errors.push(alarm);
            assert!(report.availability().starts_with(expected), "{}", report.availability());
            assert!(report.sections().trouble[0].contains("nearly full"));
        }
    }

    #[test]
    fn report_of_an_unavailable_cluster() {
        let report = report(vec![member(1, Some(9), false), member(2, None, false), member(3, None, false)], false);
        assert!(report.text().contains("Available       NO, 1 of 3 voters answer; etcdserver: no leader\n"));
        let json: serde_json::Value = serde_json::from_str(&report.json()).expect("JSON");
        assert_eq!(json["available"], false);
        assert_eq!(json["failures_left"], 0);
        assert_eq!(json["members"][1]["role"], "silent");
        assert_eq!(
            json["trouble"][0],
            "m2 does not answer: Connection refused; start it, or replace it if its data is lost"
        );
    }
}
