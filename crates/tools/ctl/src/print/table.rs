//! The table format. Only members, endpoints, snapshot summaries and key histories support it.
//!
//! The simple format prints the same cells, separated by commas.

use api::etcdserverpb::Member;

use super::{HashKv, Output, SnapshotSummary, Status, Version, bytes, duration};
use crate::quote::quoted;

/// Renders `output`, or nothing if it has no rows to show.
pub(super) fn render(output: &Output) -> Option<String> {
    match output {
        Output::Members(response) => Some(grid(
            &["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"],
            &response.members.iter().map(member_row).collect::<Vec<_>>(),
        )),
        Output::Health(list) => {
            let rows: Vec<Vec<String>> = list
                .iter()
                .map(|health| {
                    vec![
                        health.endpoint.clone(),
                        health.error.is_none().to_string(),
                        duration(health.took),
                        health.error.clone().unwrap_or_default(),
                    ]
                })
                .collect();
            Some(grid(&["ENDPOINT", "HEALTH", "TOOK", "ERROR"], &rows))
        }
        Output::Status(list) => Some(grid(
            &[
                "ENDPOINT",
                "ID",
                "VERSION",
                "DB SIZE",
                "IS LEADER",
                "IS LEARNER",
                "RAFT TERM",
                "RAFT INDEX",
                "RAFT APPLIED INDEX",
                "ERRORS",
            ],
            &list.iter().map(status_row).collect::<Vec<_>>(),
        )),
        Output::SnapshotHash(hash) => Some(grid(&["HASH", "HASH REVISION", "COMPACT REVISION"], &[hash_row(hash)])),
        Output::SnapshotStatus(summary) => {
            let (titles, row) =
                (["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "PARTITIONS", "RULES"], snapshot_row(summary));
            Some(grid(&titles[..row.len()], &[row]))
        }
        Output::History(history) => {
            let titles = ["REVISION", "VERSION", "DELETED AT", "LEASE", "VALUE"];
            Some(grid(&titles, &history.versions.iter().map(version_row).collect::<Vec<_>>()))
        }
        Output::Revisions(_, revisions) => {
            let rows =
                revisions.iter().map(|it| vec![it.revision.to_string(), it.puts.to_string(), it.deletes.to_string()]);
            Some(grid(&["REVISION", "PUTS", "DELETES"], &rows.collect::<Vec<_>>()))
        }
        Output::HashKv(list) => {
            let row = |one: &HashKv| vec![one.endpoint.clone(), one.response.hash.to_string()];
            Some(grid(&["ENDPOINT", "HASH"], &list.iter().map(row).collect::<Vec<_>>()))
        }
        Output::Put(_)
        | Output::Get(_)
        | Output::Delete(_)
        | Output::Txn(_)
        | Output::Watch(_)
        | Output::LeaseGrant(_)
        | Output::LeaseRevoke(..)
        | Output::LeaseKeepAlive(_)
        | Output::LeaseTimeToLive(..)
        | Output::Leases(_)
        | Output::Alarms(_)
        | Output::MemberAdd(_)
        | Output::MemberPromote(..)
        | Output::MemberRemove(..)
        | Output::MemberUpdate(..) => None,
    }
}

/// The cells of a version. Zero values are left empty, and the value is quoted because it may have several lines.
/// The cells of `member list`, for the formats that show rows.
pub(super) fn member_row(member: &Member) -> Vec<String> {
    vec![
        format!("{:x}", member.id),
        if member.name.is_empty() { "unstarted" } else { "started" }.to_owned(),
        member.name.clone(),
        member.peer_urls.join(","),
        member.client_urls.join(","),
        member.is_learner.to_string(),
    ]
}

/// The cells of `endpoint status`, for the formats that show rows.
pub(super) fn status_row(status: &Status) -> Vec<String> {
    let response = &status.response;
    let member = response.header.as_ref().map_or(0, |header| header.member_id);
    vec![
        status.endpoint.clone(),
        format!("{member:x}"),
        response.version.clone(),
        bytes(u64::try_from(response.db_size).unwrap_or(0)),
        (response.leader == member).to_string(),
        response.is_learner.to_string(),
        response.raft_term.to_string(),
        response.raft_index.to_string(),
        response.raft_applied_index.to_string(),
        response.errors.join(", "),
    ]
}

/// The cells of `hashkv`.
pub(super) fn hash_row(hash: &mvcc::StateHash) -> Vec<String> {
    vec![hash.hash.to_string(), hash.revision.0.to_string(), hash.compacted.0.to_string()]
}

/// The cells of `snapshot status`, for the formats that show rows.
pub(super) fn snapshot_row(summary: &SnapshotSummary) -> Vec<String> {
    let SnapshotSummary { hash, revision, keys, bytes: size, .. } = *summary;
    let mut cells = vec![format!("{hash:x}"), revision.to_string(), keys.to_string(), bytes(size)];
    // With one partition the cells are those of etcdctl.
    if let Some(map) = summary.partitions.as_ref().filter(|map| map.has_several()) {
        let rules: Vec<_> = map.rules().map(|rule| rule.to_string().escape_debug().to_string()).collect();
        cells.extend([
            map.partitions().len().to_string(),
            if rules.is_empty() { "-".to_owned() } else { rules.join(" ") },
        ]);
    }
    cells
}

fn version_row(version: &Version) -> Vec<String> {
    let Version { kv, deleted } = version;
    let unless_zero = |number: i64, text: String| if number == 0 { String::new() } else { text };
    vec![
        kv.mod_revision.to_string(),
        kv.version.to_string(),
        unless_zero(*deleted, deleted.to_string()),
        unless_zero(kv.lease, format!("{:016x}", kv.lease)),
        quoted(&kv.value),
    ]
}

/// Draws a table with centred titles and right-aligned cells. Every row must have one cell per title.
pub(crate) fn grid(titles: &[&str], rows: &[Vec<String>]) -> String {
    let width = |text: &str| text.chars().count();
    let mut widths: Vec<usize> = titles.iter().map(|title| width(title)).collect();
    for row in rows {
        assert_eq!(row.len(), titles.len());
        for (column, cell) in row.iter().enumerate() {
            widths[column] = widths[column].max(width(cell));
        }
    }
    let mut rule: String = widths.iter().map(|width| format!("+{}", "-".repeat(width + 2))).collect();
    rule.push_str("+\n");

    let mut out = rule.clone();
    for (title, column) in titles.iter().zip(&widths) {
        let gap = column - width(title);
        let (left, right) = (gap / 2, gap - gap / 2);
        out.push_str(&format!("| {}{title}{} ", " ".repeat(left), " ".repeat(right)));
    }
    out.push_str("|\n");
    out.push_str(&rule);
    for row in rows {
        for (cell, column) in row.iter().zip(&widths) {
            out.push_str(&format!("| {cell:>column$} "));
        }
        out.push_str("|\n");
    }
    if !rows.is_empty() {
        out.push_str(&rule);
    }
    out
}
