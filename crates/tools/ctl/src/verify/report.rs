//! The result of `verify`, as text and as JSON.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use connect::grouped;
use serde_json::{Value, json};

use super::compare::{Detail, Difference, Subject};
use crate::quote::{counted, quoted};

/// What was compared, and what differs. Pairs of revisions are those of this store and of the other one.
pub(super) struct Report {
    /// The revisions at which the keys were compared.
    pub(super) revisions: (i64, i64),
    latest: (i64, i64),
    /// The number of keys that are in either store.
    pub(super) keys: u64,
    pub(super) leases: Option<usize>,
    pub(super) users_and_roles: Option<(usize, usize)>,
    pub(super) limits: Option<usize>,
    /// How the partitioning differs. A migration may change it on purpose, so the stores can match nevertheless.
    pub(super) notes: Vec<String>,
    pub(super) not_compared: Vec<&'static str>,
    /// The first `listed_max` differences.
    listed: Vec<Difference>,
    listed_max: usize,
    differences: u64,
}

impl Report {
    pub(super) fn new(revisions: (i64, i64), latest: (i64, i64), listed_max: usize) -> Self {
        Self {
            revisions,
            latest,
            keys: 0,
            leases: None,
            users_and_roles: None,
            limits: None,
            notes: Vec::new(),
            not_compared: vec!["older revisions"],
            listed: Vec::new(),
            listed_max,
            differences: 0,
        }
    }

    pub(super) fn add(&mut self, difference: Difference) {
        self.differences += 1;
        if self.listed.len() < self.listed_max {
            self.listed.push(difference);
        }
    }

    pub(super) fn is_match(&self) -> bool {
        self.differences == 0
    }

    pub(super) fn text(&self) -> String {
        let mut lines: Vec<String> = self.listed.iter().map(line).collect();
        let unlisted = self.differences - self.listed.len() as u64;
        if unlisted > 0 {
            lines.push(format!("... and {} more; raise --limit to list them", grouped(unlisted)));
        }
        let mut compared = format!("Compared {} at revision {}", counted(self.keys, "key"), self.revisions.0);
        if self.revisions.0 != self.revisions.1 {
            compared.push_str(&format!(" here and {} there", self.revisions.1));
        }
        if let Some(leases) = self.leases {
            compared.push_str(&format!(", {}", counted(leases as u64, "lease")));
        }
        if let Some((users, roles)) = self.users_and_roles {
            compared.push_str(&format!(", {}, {}", counted(users as u64, "user"), counted(roles as u64, "role")));
        }
        if let Some(limits @ 1..) = self.limits {
            compared.push_str(&format!(", {}", counted(limits as u64, "limit")));
        }
        lines.push(compared);
        lines.extend(self.notes.iter().map(|note| format!("Note: {note}")));
        if self.latest != self.revisions {
            lines.push(format!("The latest revision is {} here and {} there", self.latest.0, self.latest.1));
        }
        lines.push(format!("Not compared: {}", self.not_compared.join("; ")));
        lines.push(match self.differences {
            0 => "The stores match".to_owned(),
            count => format!("The stores DIFFER: {}", counted(count, "difference")),
        });
        lines.join("\n") + "\n"
    }

    pub(super) fn json(&self) -> String {
        let report = json!({
            "match": self.is_match(),
            "revision": { "here": self.revisions.0, "there": self.revisions.1 },
            "latest_revision": { "here": self.latest.0, "there": self.latest.1 },
            "keys": self.keys,
            "leases": self.leases,
            "users": self.users_and_roles.map(|(users, _)| users),
            "roles": self.users_and_roles.map(|(_, roles)| roles),
            "limits": self.limits,
            "notes": self.notes,
            "not_compared": self.not_compared,
            "difference_count": self.differences,
            "differences": self.listed.iter().map(object).collect::<Vec<_>>(),
        });
        format!("{report}\n")
    }
}

fn line(difference: &Difference) -> String {
    let subject = match &difference.subject {
        Subject::Revision => "store".to_owned(),
        Subject::Key(key) => format!("key {}", quoted(key)),
        Subject::Lease(id) => format!("lease {id:016x}"),
        Subject::Authentication => "authentication".to_owned(),
        Subject::User(name) => format!("user {}", quoted(name.as_bytes())),
        Subject::Role(name) => format!("role {}", quoted(name.as_bytes())),
        Subject::Limit(name) => format!("limit {}", quoted(name.as_bytes())),
        Subject::PartitionAuto => "partition auto".to_owned(),
    };
    let detail = match &difference.detail {
        Detail::OnlyHere => "only in this store".to_owned(),
        Detail::OnlyThere => "only in the other store".to_owned(),
        Detail::Fields(fields) => {
            let fields =
                fields.iter().map(|field| format!("{} ({} here, {} there)", field.name, field.here, field.there));
            format!("different {}", fields.collect::<Vec<_>>().join(", "))
        }
    };
    format!("{subject}: {detail}")
}

fn object(difference: &Difference) -> Value {
    let mut object = match &difference.subject {
        Subject::Revision => json!({ "kind": "store" }),
        Subject::Key(key) => json!({ "kind": "key", "key": BASE64_STANDARD.encode(key) }),
        Subject::Lease(id) => json!({ "kind": "lease", "id": format!("{id:016x}") }),
        Subject::Authentication => json!({ "kind": "authentication" }),
        Subject::User(name) => json!({ "kind": "user", "name": name }),
        Subject::Role(name) => json!({ "kind": "role", "name": name }),
        Subject::Limit(name) => json!({ "kind": "limit", "name": name }),
        Subject::PartitionAuto => json!({ "kind": "partition_auto" }),
    };
    match &difference.detail {
        Detail::OnlyHere => object["only"] = "here".into(),
        Detail::OnlyThere => object["only"] = "there".into(),
        Detail::Fields(fields) => {
            for field in fields {
                object["fields"][field.name] = json!({ "here": field.here, "there": field.there });
            }
        }
    }
    object
}
