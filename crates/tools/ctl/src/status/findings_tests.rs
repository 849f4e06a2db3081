//! Shows every kind of finding in the summary, the full report and the console, and finds its alert in the rules.

use std::collections::BTreeSet;

use api::etcdserverpb::StatusResponse;
use api::sinew::v1::partition_placement::Health;
use api::sinew::v1::{
    CopyProgress, LimitStatus, ListNodesResponse, LongWait, PartitionGrowth, ReplicationStatusResponse,
};
use connect::assessment::{Finding, Severity};
use connect::client::AttemptError;

use super::Report;
use super::tests::{member, report};
use crate::nodes::Listing;

const RULES: &str = include_str!("../../../../../deploy/prometheus/sinew.rules.yaml");
const VARIANTS: usize = 31;

/// A change that causes one finding, a part of its text for people, and its whole line in the full report.
type Case = (fn(&mut Report), &'static str, &'static str);

const CASES: &[Case] = &[
    (
        |it| it.members[1] = member(2, None, false),
        "m2 does not respond (Connection refused)",
        "Trouble         m2 does not answer: Connection refused; start it, or replace it if its data is lost",
    ),
    (
        |it| placement(it).nodes[1].reachable = false,
        "m2 runs, but is cut off from other nodes",
        "Trouble         m2 runs, but another member cannot connect to it at http://m2: check the peer certificates \
         and the firewall; if it has moved, see `sinew member update`",
    ),
    (
        |it| it.members[1].status = Err(AttemptError::Tls("no cipher".into())),
        "m2 rejects this client",
        "Trouble         m2 runs, and does not tell how it is: no cipher",
    ),
    (
        |it| (status(it).leader, status(it).errors) = (0, vec!["etcdserver: no leader".into()]),
        "m2 knows no leader",
        "Trouble         m2 knows no leader: see that a majority of the members runs and is reachable",
    ),
    (|it| status(it).errors.push("an error".into()), "m2 reports: an error", "Trouble         m2: an error"),
    (
        |it| placement(it).partitions[0].set_health(Health::Unavailable),
        "1 is without a majority",
        "Trouble         partition 1: no majority of the replicas is reachable; start the missing nodes, or see \
         `sinew partition recover`",
    ),
    (
        |it| placement(it).partitions[0].set_health(Health::UnderReplicated),
        "1 is under-replicated",
        "Trouble         partition 1: under-replicated",
    ),
    (
        |it| fail_growth(it, 0, false),
        "split partition 1 has failed",
        "Trouble         an attempt to split partition 1 has failed and is repeated: no space",
    ),
    (
        |it| fail_growth(it, 0, true),
        "growth to 4 partitions has stopped",
        "Trouble         the growth to 4 partitions has stopped after 3 attempts to split partition 1: no space; \
         repeat its command to resume it, or run `sinew partition grow --cancel`",
    ),
    (
        |it| fail_growth(it, 2, false),
        "merge of partitions 1 and 2 has failed",
        "Trouble         an attempt at the merge of partitions 1 and 2 has failed and is repeated: no space",
    ),
    (
        |it| fail_growth(it, 2, true),
        "merge of partitions 1 and 2 has stopped",
        "Trouble         the merge of partitions 1 and 2 has stopped after 3 attempts: no space; repeat its command \
         to resume it, or run `sinew partition merge --cancel`",
    ),
    (
        |it| it.placement = Err("timeout".into()),
        "holders of the partitions are unknown",
        "Trouble         the holders of the partitions are unknown, so fewer members may be spare: timeout",
    ),
    (
        |it| it.import_cursor = Err("timeout".into()),
        "whether the cluster is a standby",
        "Trouble         cannot determine whether the cluster is a standby: timeout",
    ),
    (
        |it| it.replication = Err("timeout".into()),
        "the state of backups",
        "Trouble         cannot determine the state of backups: timeout",
    ),
    (
        |it| {
            set_disk(it, 0, 100);
            status(it).errors.push("memberID:2 alarm:NOSPACE ".into());
        },
        "disk of m2 is nearly full (alarm NOSPACE); its keys take 20.0 kB",
        "Trouble         m2 has a disk that is nearly full (alarm NOSPACE): free space on it or enlarge it, or delete \
         keys and compact history",
    ),
    (|it| add_limit(it, "limit a refuses", 1.0), "a refuses", "Trouble         limit a refuses"),
    (|it| add_limit(it, "limit a is at 90 %", 0.0), "a is at 90 %", "Trouble         limit a is at 90 %"),
    (
        |it| replication(it).fenced_for = 0xd,
        "is fenced for a switch to cluster d",
        "Trouble         this cluster is fenced for a switch to cluster d; if that has taken over, this one serves \
         only serializable reads, and can be stopped; otherwise repeat `sinew migrate --finish`, or \
         give up the switch with `sinew migrate --unfence-source`",
    ),
    (
        |it| replication(it).backups.push(copy("/a", "cannot prune\u{1b}", "")),
        "backup to /a cannot prune",
        "Trouble         the backup to /a cannot prune\\x1b",
    ),
    (
        |it| replication(it).standby = Some(copy("", "cannot copy users", "")),
        "this standby cannot copy users",
        "Trouble         the import into this standby cannot copy users",
    ),
    (|it| replication(it).backups.push(copy("/a", "", "it lags")), "lags", "Trouble         it lags"),
    (|it| replication(it).standby = Some(copy("", "", "it lags")), "lags", "Trouble         it lags"),
    (
        |it| placement(it).nodes[1].long_wait = Some(LongWait { partition: 2, key: "a\x1b".into(), wait_ms: 1_500 }),
        "waited 1.5 s for transactions on key a\\x1b in partition 2",
        "Warnings        a request has waited 1.5 s for transactions on key a\\x1b in partition 2; see `sinew top` and \
         `sinew txn list`",
    ),
    (
        |it| placement(it).nodes[1].long_wait = Some(LongWait { partition: 2, key: "".into(), wait_ms: 5_000 }),
        "waited 5.0 s for transactions in partition 2",
        "Trouble         a request has waited 5.0 s for transactions in partition 2; see `sinew top` and \
         `sinew txn list`",
    ),
    (
        |it| set_disk(it, 9_000, 100_000),
        "disk is nearly full on m2 (9.0 GB free)",
        "Warnings        the disk is nearly full on m2 (9.0 GB free); remove other files or enlarge it; if the keys \
         fill it, compact them",
    ),
    (
        |it| status(it).db_size_quota = 25_000,
        "m2 has used most of the storage quota",
        "Warnings        m2 has used most of the storage quota; delete keys and compact history, or raise \
         `--quota-backend-bytes`",
    ),
    (
        |it| {
            placement(it).nodes[1].unreachable.push(3);
            placement(it).nodes[2].unreachable.push(2);
        },
        "link is broken between m2 and m3",
        "Warnings        the link is broken between m2 and m3; check the network, the firewall and the peer certificates",
    ),
    (
        |it| status(it).errors.push("stored data is damaged: x".into()),
        "m2: stored data is damaged: x",
        "Trouble         m2: stored data is damaged: x",
    ),
    (
        |it| placement(it).nodes[1].failing_duties.push("cannot scrub its data: x".into()),
        "m2 cannot scrub its data: x",
        "Trouble         m2 cannot scrub its data: x",
    ),
    (
        |it| placement(it).nodes[1].failing_queues = "x failed".into(),
        " failed",
        "Trouble         x failed; see `sinew queue list`, and the errors in `sinew queue status QUEUE`",
    ),
    (
        |it| placement(it).nodes[1].unserved_queues = "x has no worker".into(),
        " has no worker",
        "Trouble         x has no worker; start a worker, or pause the queue; see `sinew queue list`",
    ),
    (
        |it| placement(it).nodes[1].certificate_expires_soon = true,
        "certificate expires soon on m2",
        "Warnings        a certificate expires soon on m2 (Jan  1 00:00:00 1970 +00:00); replace the file that the \
         member's log names",
    ),
    (
        |it| {
            placement(it).nodes[0].settings.push("--max-learners=1".into());
            placement(it).nodes[1].settings.push("--max-learners=2".into());
        },
        "differ in --max-learners: 1 on m1; 2 on m2",
        "Warnings        members differ in --max-learners: 1 on m1; 2 on m2; set the same value on all members, and \
         restart them one at a time",
    ),
    (
        |it| set_zones(it, ["a", "", "c"]),
        "m2 has no zone",
        "Warnings        m2 has no zone, so the failure of a zone may cause an outage; start every node with `--zone`",
    ),
    (
        |it| set_zones(it, ["a", "a", "c"]),
        "failure of zone a would",
        "Warnings        the failure of zone a would leave a group without a majority; use three zones with the same \
         number of nodes; see `sinew node list`",
    ),
    (|it| set_zones(it, ["a", "c", "c"]), "failure of zone c would", "Zones           cannot lose c; can lose a"),
    (
        |it| placement(it).partitions[1].number = 40_000,
        "40,000 partition numbers are used",
        "Warnings        40,000 partition numbers are used, and merging has stopped; a larger `sinew partition auto \
         --split-bytes` uses fewer, and only a restore frees them",
    ),
    (
        |it| placement(it).waiting = "node 2 is full".into(),
        "waiting: node m2 is full",
        "Moving          waiting: node m2 is full",
    ),
    (
        |it| (it.members[1].member.is_learner, it.placement) = (true, Ok(None)),
        "learner",
        "Moving          m2 is a learner, 0 entries behind",
    ),
    (|it| status(it).raft_applied_index = 0, "catching up", "Moving          m2 catches up, 5000 entries behind"),
    (
        |it| it.import_cursor = Ok(Some(7)),
        "until `sinew migrate --finish`",
        "Standby         imported up to revision 7; writes are refused until `sinew migrate --finish`",
    ),
];

#[test]
fn every_finding_appears_in_all_outputs_and_has_its_alert() {
    let mut seen = BTreeSet::new();
    for (change, part, line) in CASES {
        let mut report = healthy();
        change(&mut report);
        let diagnosis = report.diagnosis();
        let findings = diagnosis.findings();
        let [finding] = &findings[..] else { panic!("{part}: {findings:?}") };
        seen.insert(number(finding));

        let console: String = diagnosis.sentences().map(|(_, sentence)| sentence).collect();
        assert!(console.contains(part), "{part}: {console}");
        assert!(report.summary().contains(part) && !report.summary().contains('\u{1b}'), "{}", report.summary());
        assert!(report.text().lines().any(|found| found == *line), "{line}\n{}", report.text());
        let json: serde_json::Value = serde_json::from_str(&report.json()).expect("JSON");
        let (title, text) = line.split_at(16);
        for section in ["Warnings", "Moving", "Trouble"].into_iter().filter(|it| *it == title.trim()) {
            assert_eq!(json[section.to_lowercase()], serde_json::json!([text]));
        }
        assert_eq!(json["trouble"][0].is_string(), title.trim() == "Trouble", "{json}");
        assert_eq!(report.is_available(), !matches!(finding, Finding::Alarm(_) | Finding::Fenced(_)), "{finding:?}");
        assert!(finding.alert().is_none_or(|alert| RULES.contains(&format!("- alert: {alert}\n"))), "{finding:?}");
    }
    assert_eq!(seen, (1..=VARIANTS).collect());
}

#[test]
fn a_cause_is_as_severe_as_its_consequence_and_precedes_it() {
    let mut report = healthy();
    report.members[2] = member(3, None, false);
    status(&mut report).errors = vec!["no leader in 1 of 2 partitions: 1".into(), "an error".into()];
    placement(&mut report).partitions[0].set_health(Health::Unavailable);
    let remedy = "start the missing nodes, or see `sinew partition recover`";
    let expected = [
        (Severity::Critical, format!("m3 does not respond (Connection refused); {remedy}.")),
        (Severity::Critical, format!("Partition 1 is without a majority; {remedy}.")),
        (Severity::Warning, "m2 reports: an error.".to_owned()),
    ];
    assert_eq!(report.diagnosis().sentences().collect::<Vec<_>>(), expected);
    assert_eq!(report.sections().trouble[..2], ["m2: an error", "m2: no leader in 1 of 2 partitions: 1"]);
}

#[test]
fn a_partition_whose_only_survivor_is_damaged_needs_an_offline_recovery() {
    let mut report = healthy();
    report.members[2] = member(3, None, false);
    let placement = placement(&mut report);
    placement.partitions[0].set_health(Health::Unavailable);
    placement.partitions[0].voters = vec![1, 3];
    for node in &mut placement.nodes {
        node.reachable = node.id != 3;
        node.unusable.extend((node.id == 1).then_some(1));
    }
    let (_, sentence) = report.diagnosis().sentences().find(|(_, it)| it.starts_with("Partition 1")).unwrap();
    assert!(sentence.ends_with("is damaged, so if they are lost, see `sinew recover`."), "{sentence}");
}

#[test]
fn a_small_disk_is_reported_earlier_and_an_unknown_one_never() {
    for (free_mb, size_mb, count) in [(0, 0, 0), (24, 100, 1), (25, 100, 0), (1_000, 8_000, 1), (2_000, 20_000, 0)] {
        let mut report = healthy();
        set_disk(&mut report, free_mb, size_mb);
        assert_eq!(report.diagnosis().findings().len(), count, "{free_mb} of {size_mb} MB");
    }
}

/// A new variant needs the next number, a higher [`VARIANTS`], and a case.
fn number(finding: &Finding<'_>) -> usize {
    match finding {
        Finding::Unreachable(..) => 1,
        Finding::CutOff(..) => 2,
        Finding::Rejecting(..) => 3,
        Finding::NoLeader(..) => 4,
        Finding::Reported(..) => 5,
        Finding::PartitionsLost(..) => 6,
        Finding::UnderReplicated(..) => 7,
        Finding::GrowthFailed(..) => 8,
        Finding::Unknown(..) => 9,
        Finding::Alarm(..) => 10,
        Finding::Limit(..) => 11,
        Finding::Fenced(..) => 12,
        Finding::CopyFailing(..) => 13,
        Finding::CopyBehind(..) => 14,
        Finding::DiskNearlyFull(..) => 15,
        Finding::QuotaNearlyUsed(..) => 16,
        Finding::CertificateExpiring(..) => 17,
        Finding::PlacementWaiting(..) => 18,
        Finding::Learner(..) => 19,
        Finding::CatchingUp(..) => 20,
        Finding::Standby => 21,
        Finding::BrokenLinks(..) => 22,
        Finding::Damaged(..) => 23,
        Finding::LongWait(..) => 24,
        Finding::SettingDiffers(..) => 25,
        Finding::ZoneMissing(..) => 26,
        Finding::ZonesEssential(..) => 27,
        Finding::NumbersRunningOut(..) => 28,
        Finding::DutyFailing(..) => 29,
        Finding::TasksFailing(..) => 30,
        Finding::QueueUnserved(..) => 31,
    }
}

fn healthy() -> Report {
    let mut members: Vec<_> = (1..=3).map(|id| member(id, Some(5_000), false)).collect();
    members[1].member.peer_urls.push("http://m2".into());
    Report { placement: Ok(Some(Listing::example(3, &[&[1, 2, 3], &[1, 2, 3]]))), ..report(members, true) }
}

fn status(report: &mut Report) -> &mut StatusResponse {
    report.members[1].status.as_mut().expect("it responds")
}

fn placement(report: &mut Report) -> &mut ListNodesResponse {
    &mut report.placement.as_mut().ok().and_then(Option::as_mut).expect("a listing").response
}

fn replication(report: &mut Report) -> &mut ReplicationStatusResponse {
    report.replication.as_mut().expect("a response")
}

fn copy(archive: &str, failure: &str, problem: &str) -> CopyProgress {
    CopyProgress { archive: archive.into(), failure: failure.into(), problem: problem.into(), ..Default::default() }
}

fn set_disk(report: &mut Report, free_mb: u64, size_mb: u64) {
    let node = &mut placement(report).nodes[1];
    (node.disk_free_bytes, node.disk_bytes) = (free_mb * 1_000_000, size_mb * 1_000_000);
}

fn set_zones(report: &mut Report, zones: [&str; 3]) {
    for (node, zone) in placement(report).nodes.iter_mut().zip(zones) {
        node.zone = zone.into();
    }
}

fn add_limit(report: &mut Report, problem: &str, refused_per_second: f64) {
    report.limits.push(LimitStatus { problem: problem.into(), refused_per_second, ..Default::default() });
}

fn fail_growth(report: &mut Report, merged_with: u32, stopped: bool) {
    let growth = PartitionGrowth { goal: 4, source: 1, failures: 3, merged_with, stopped, ..Default::default() };
    placement(report).growth = Some(PartitionGrowth { last_error: "no space".into(), ..growth });
}
