//! Groups the alarms and errors that members report, so that each problem appears once, with advice.

use std::collections::BTreeSet;

use api::etcdserverpb::StatusResponse;

/// If a member uses this percentage of its quota, NOSPACE is attributed to the quota and not to the disk.
const QUOTA_USED_PERCENT: i64 = 80;

/// What to do about a full disk. Deleting keys does not help if other files fill it.
pub const DISK_REMEDY: &str = "remove other files or enlarge it; if the keys fill it, compact them";

/// An alarm of a member, as the status of each member lists it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Alarm {
    /// This member is out of space.
    NoSpace(u64),
    /// This member's data differs from that of the others.
    Corrupt(u64),
}

/// Reads a line like `memberID:10 alarm:NOSPACE`.
fn parse(line: &str) -> Option<Alarm> {
    let (member, kind) = line.trim().strip_prefix("memberID:")?.split_once(" alarm:")?;
    let member = member.parse().ok()?;
    match kind {
        "NOSPACE" => Some(Alarm::NoSpace(member)),
        "CORRUPT" => Some(Alarm::Corrupt(member)),
        _ => None,
    }
}

/// Splits the reported errors into active alarms and other errors, without duplicates.
pub fn sort<'a>(errors: impl Iterator<Item = &'a String>) -> (BTreeSet<Alarm>, BTreeSet<&'a str>) {
    let (mut alarms, mut others) = (BTreeSet::new(), BTreeSet::new());
    for error in errors {
        match parse(error) {
            Some(alarm) => drop(alarms.insert(alarm)),
            None => drop(others.insert(error.trim())),
        }
    }
    (alarms, others)
}

/// Whether a member has used all or most of its quota.
pub fn is_near_quota(status: &StatusResponse) -> bool {
    status.db_size_quota > 0 && status.db_size >= status.db_size_quota / 100 * QUOTA_USED_PERCENT
}

impl Alarm {
    /// The member that the alarm is about.
    pub const fn member(self) -> u64 {
        match self {
            Self::NoSpace(member) | Self::Corrupt(member) => member,
        }
    }

    /// Describes this alarm of the member `name`, and what to do. `status` is present if the member responded.
    pub fn advice(self, name: &str, status: Option<&StatusResponse>) -> String {
        match (self, status) {
            // As in etcd, member ID 0 means the whole cluster.
            (Self::Corrupt(0), _) => String::from(
                "members hold different data, and it is unknown which are right (alarm CORRUPT): start the stopped \
                 members so that a majority can decide; or compare snapshots of each member, replace the corrupt \
                 ones, then clear the alarm with `sinew alarm disarm`",
            ),
            (Self::Corrupt(_), _) => format!(
                "{name} holds other data than the others (alarm CORRUPT): replace it, then clear the alarm \
                 with `sinew alarm disarm`"
            ),
            (Self::NoSpace(_), Some(status)) if is_near_quota(status) => format!(
                "{name} has used up its quota (alarm NOSPACE): delete keys and compact history, or raise \
                 --quota-backend-bytes"
            ),
            (Self::NoSpace(_), Some(_)) => format!(
                "{name} has a disk that is nearly full (alarm NOSPACE): free space on it or enlarge it, or delete keys \
                 and compact history"
            ),
            (Self::NoSpace(_), None) => format!(
                "{name} was out of space when it stopped (alarm NOSPACE): start it, or clear the alarm with `sinew \
                 alarm \
                 disarm`"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_reports_are_merged() {
        let errors = ["memberID:10 alarm:NOSPACE ", "etcdserver: no leader", "memberID:10 alarm:NOSPACE "];
        let errors = errors.map(str::to_owned);
        let (alarms, others) = sort(errors.iter().chain(&errors));
        assert_eq!(alarms, BTreeSet::from([Alarm::NoSpace(10)]));
        assert_eq!(others, BTreeSet::from(["etcdserver: no leader"]));
        assert_eq!(parse("memberID:x alarm:NOSPACE"), None);
    }

    #[test]
    fn the_advice_fits_the_reason() {
        let status = |db_size| StatusResponse { db_size, db_size_quota: 1000, ..StatusResponse::default() };
        let advice = |status: Option<StatusResponse>| Alarm::NoSpace(1).advice("db-1", status.as_ref());
        assert!(advice(Some(status(850))).starts_with("db-1 has used up its quota"));
        assert!(advice(Some(status(100))).starts_with("db-1 has a disk that is nearly full"));
        let unlimited = StatusResponse { db_size: 850, db_size_quota: -1, ..StatusResponse::default() };
        assert!(advice(Some(unlimited)).contains("disk"));
        assert!(advice(None).contains("when it stopped"));
        assert!(Alarm::Corrupt(1).advice("db-1", None).starts_with("db-1 holds other data"));
        assert!(!Alarm::Corrupt(0).advice("db-1", None).contains("db-1"), "no member is named");
    }
}
