//! Adds up the usage that members report, and decides which quotas are exceeded. The leader of group 0 does this.
//!
//! Invariant: each live partition counts once, with its newest report. While one is missing, the sum is a lower bound:
//! it may close a quota, but not open it, even after a restart of all members. A lost partition must not block writes,
//! so with one that holds only for [`INCOMPLETE_MAX`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use base::{GroupId, Revision, codec};
use bytes::Bytes;
use mvcc::{Limit, Resource, Usage};

/// An exceeded quota opens again at this share.
const REOPEN_PERCENT: u128 = 90;
/// From this share of a quota of bytes on, values may not grow either.
const FULL_PERCENT: u128 = 125;
const INCOMPLETE_MAX: Duration = Duration::from_secs(10);

/// What a quota refuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Fill {
    /// Nothing.
    #[default]
    Below,
    /// New keys. Updates succeed, because Kubernetes must update many objects before it can delete them.
    Exceeded,
    /// New keys, and larger values.
    Full,
}

/// The usage of a quota in the whole cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct QuotaState {
    pub(super) usage: Usage,
    pub(super) is_complete: bool,
    pub(super) fill: Fill,
}

/// The usage of each prefix in some partitions, each at the revision of a replica.
pub(super) type Report = BTreeMap<Bytes, BTreeMap<GroupId, (Revision, Usage)>>;

codec!(enum Fill {
    0 => Below,
    1 => Exceeded,
    2 => Full,
});
codec!(struct QuotaState { usage, is_complete, fill });

/// The live partitions of the cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Partitions {
    pub(super) count: usize,
    pub(super) is_one_lost: bool,
}

/// The newest reports.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    newest: Report,
    /// Since when a report has been missing while a partition was lost.
    incomplete_since: BTreeMap<Bytes, Instant>,
}

impl Ledger {
    pub(super) fn record(&mut self, report: Report) {
        for (prefix, partitions) in report {
            let known = self.newest.entry(prefix).or_default();
            for (group, reported) in partitions {
                let known = known.entry(group).or_insert(reported);
                if reported.0 >= known.0 {
                    *known = reported;
                }
            }
        }
    }

    /// Forgets all prefixes but these, and all groups but the `live` ones, which are sorted.
    pub(super) fn retain(&mut self, prefixes: &[Bytes], live: &[GroupId]) {
        self.newest.retain(|prefix, _| prefixes.contains(prefix));
        self.incomplete_since.retain(|prefix, _| prefixes.contains(prefix));
        self.newest.values_mut().for_each(|known| known.retain(|group, _| live.binary_search(group).is_ok()));
    }

    /// The next state of a quota. `recorded` is what it refused when its usage was last known, which is needed only
    /// while a report is missing. Call [`Self::retain`] first.
    pub(super) fn next(
        &mut self,
        limit: &Limit,
        (before, recorded): (QuotaState, impl FnOnce() -> Fill),
        partitions: Partitions,
        now: Instant,
    ) -> QuotaState {
        let Some(prefix) = limit.quota_prefix() else { return before };
        let (known, mut usage) = (self.newest.entry(prefix.clone()).or_default(), Usage::default());
        known.values().for_each(|(_, part)| usage += *part);
        let is_complete = known.len() == partitions.count;
        if is_complete || !partitions.is_one_lost {
            self.incomplete_since.insert(prefix.clone(), now);
        }
        if is_complete || now >= *self.incomplete_since.entry(prefix.clone()).or_insert(now) + INCOMPLETE_MAX {
            return QuotaState { usage, is_complete, fill: fill(limit, usage, before.fill) };
        }
        let usage = Usage { keys: usage.keys.max(before.usage.keys), bytes: usage.bytes.max(before.usage.bytes) };
        QuotaState { usage, is_complete, fill: fill(limit, usage, before.fill).max(recorded()) }
    }
}

fn fill(limit: &Limit, usage: Usage, before: Fill) -> Fill {
    let compare = |resource, used: i64, percent: u128| {
        let max = limit.bounds.get(&resource)?;
        Some((u128::try_from(used).unwrap_or(0) * 100).cmp(&(u128::from(*max) * percent)))
    };
    let both = |percent| [compare(Resource::Bytes, usage.bytes, percent), compare(Resource::Keys, usage.keys, percent)];
    let is_still_exceeded = before > Fill::Below && both(REOPEN_PERCENT).into_iter().flatten().any(|it| it.is_gt());
    if compare(Resource::Bytes, usage.bytes, FULL_PERCENT).is_some_and(|it| it.is_ge()) {
        Fill::Full
    } else if is_still_exceeded || both(100).into_iter().flatten().any(|it| it.is_ge()) {
        Fill::Exceeded
    } else {
        Fill::Below
    }
}

#[cfg(test)]
mod tests {
    use mvcc::LimitSubject;

    use super::*;

    fn quota() -> Limit {
        let (subject, bounds) =
            (LimitSubject::Prefix("p".into()), [(Resource::Bytes, 100), (Resource::Keys, 10)].into());
        Limit { name: "q".into(), subject, bounds, is_observed: false, expires_ms: None }
    }

    fn report(group: u64, revision: i64, bytes: i64) -> Report {
        [("p".into(), [(GroupId(group), (Revision(revision), Usage { keys: 1, bytes }))].into())].into()
    }

    #[test]
    fn a_quota_closes_at_its_bound_and_opens_at_90_percent() {
        use Fill::{Below, Exceeded, Full};
        for (keys, bytes, before, after) in [
            (9, 99, Below, Below),
            (10, 0, Below, Exceeded),
            (99, 124, Below, Exceeded),
            (0, 125, Below, Full),
            (0, 91, Full, Exceeded),
            (9, 90, Exceeded, Below),
        ] {
            assert_eq!(fill(&quota(), Usage { keys, bytes }, before), after, "{keys} keys, {bytes} bytes");
        }
    }

    #[test]
    fn a_missing_partition_keeps_a_quota_closed_only_for_a_while() {
        let (mut ledger, mut state, start) = (Ledger::default(), QuotaState::default(), Instant::now());
        let mut check = |reports: &[Report], live: [u64; 2], seconds| {
            reports.iter().for_each(|report| ledger.record(report.clone()));
            ledger.retain(&["p".into()], &live.map(GroupId));
            let partitions = Partitions { count: live.len(), is_one_lost: true };
            state = ledger.next(&quota(), (state, Fill::default), partitions, start + Duration::from_secs(seconds));
            (state.usage.bytes, state.is_complete, state.fill)
        };
        assert_eq!(
            check(&[report(1, 5, 60), report(1, 4, 9), report(2, 3, 50)], [1, 2], 0),
            (110, true, Fill::Exceeded)
        );
        assert_eq!(check(&[], [1, 2], 60), (110, true, Fill::Exceeded), "silent partitions keep their last usage");
        assert_eq!(check(&[report(2, 9, 50)], [1, 3], 61), (110, false, Fill::Exceeded), "3 has replaced 2");
        assert_eq!(check(&[], [1, 3], 71), (60, false, Fill::Below));
        assert_eq!(check(&[report(3, 9, 35)], [1, 3], 72), (95, true, Fill::Below));
    }

    #[test]
    fn after_a_restart_a_quota_stays_closed_until_its_scans_have_ended() {
        let (mut ledger, start) = (Ledger::default(), Instant::now());
        let mut fill_after = |report: Report, seconds| {
            ledger.record(report);
            let (before, now) = ((QuotaState::default(), || Fill::Exceeded), start + Duration::from_secs(seconds));
            ledger.next(&quota(), before, Partitions { count: 2, is_one_lost: false }, now).fill
        };
        assert_eq!(fill_after(Report::new(), 0), Fill::Exceeded);
        assert_eq!(fill_after(report(1, 5, 10), 600), Fill::Exceeded);
        assert_eq!(fill_after(report(2, 5, 10), 601), Fill::Below);
    }

    #[test]
    fn messages_have_these_bytes() {
        assert_eq!(codec::encode(&report(2, 3, 4)), &b"\x01\x01p\x01\x02\x06\x02\x08"[..]);
        let state = QuotaState { usage: Usage { keys: 1, bytes: 4 }, is_complete: true, fill: Fill::Full };
        assert_eq!(codec::encode(&BTreeMap::from([("q".to_owned(), state)])), &b"\x01\x01q\x02\x08\x01\x02"[..]);
    }
}
