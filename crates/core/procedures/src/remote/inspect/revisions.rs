//! Counts the revisions that have events, backwards from the current one, across all partitions.
//!
//! Invariant: a revision is counted only once every available partition has reported all its revisions from that one
//! on. A transaction over several partitions counts once. At most one page per partition is in memory.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, Revision};
use futures_util::future::join_all;

use super::gather::{Findings, gather};
use super::holder::{PAGE_REVISIONS_MAX, current};
use super::message::{Finding, Query};
use crate::host::Member;
use crate::remote::read::Error;

/// The revisions of one partition that are not counted yet.
struct Page {
    /// In descending order, and not empty if there are more.
    revisions: Vec<Revision>,
    more: bool,
}

/// Like [`mvcc::revision_before_last`]: the revision of the change before the last `count` ones, if the history is that
/// long. A concurrent compaction or an unavailable partition can only lower the result, so it never leaves fewer
/// revisions above it.
pub async fn revision_before_last<H: Member>(host: &H, count: u64) -> Result<Option<Revision>, Error<H::Error>> {
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    count_back(host, count, PAGE_REVISIONS_MAX.min(count.saturating_add(1))).await
}

pub(super) async fn count_back<H: Member>(
    host: &H,
    mut count: usize,
    limit: usize,
) -> Result<Option<Revision>, Error<H::Error>> {
    let mut through = current(host, &[]).await?;
    let mut findings = gather_available(host, &Query::Revisions { through, limit }).await?;
    let mut pages = BTreeMap::<GroupId, Page>::new();
    loop {
        for (partition, finding) in findings {
            pages.insert(partition, Page::of(finding, through).ok_or(Error::Mismatched("page of revisions"))?);
        }
        // From this revision on, nothing is missing.
        let horizon = pages.values().filter(|page| page.more).filter_map(|page| page.revisions.last()).max().copied();
        let mut known = BTreeSet::new();
        for page in pages.values_mut() {
            let end = page.revisions.partition_point(|revision| Some(*revision) >= horizon);
            known.extend(page.revisions.drain(..end));
        }
        match (known.iter().nth_back(count), horizon) {
            (Some(found), _) => return Ok(Some(*found)),
            (None, None) => return Ok(None),
            (None, Some(horizon)) => through = Revision(horizon.0 - 1),
        }
        count -= known.len();
        let is_exhausted = |page: &Page| page.more && page.revisions.is_empty();
        let exhausted: Vec<_> = pages.iter().filter(|(_, page)| is_exhausted(page)).map(|(group, _)| *group).collect();
        findings = gather(host, &exhausted, &Query::Revisions { through, limit }).await?;
    }
}

/// Leaves out the partitions that fail, unless all do, so that automatic compaction continues without a lost one.
async fn gather_available<H: Member>(host: &H, query: &Query) -> Result<Findings, Error<H::Error>> {
    let partitions = host.partitions();
    let error = match gather(host, &partitions, query).await {
        Err(error @ (Error::Call(_) | Error::Host(_))) => error,
        result => return result,
    };
    let mut attempts = Vec::new();
    for partition in partitions.chunks(1) {
        attempts.push(gather(host, partition, query));
    }
    let findings: Findings = join_all(attempts).await.into_iter().flatten().flatten().collect();
    if findings.is_empty() { Err(error) } else { Ok(findings) }
}

impl Page {
    /// Accepts only a page that lets the count make progress.
    fn of(finding: Finding, through: Revision) -> Option<Self> {
        let Finding::Revisions { revisions, more } = finding else { return None };
        let is_valid = revisions.is_sorted_by(|newer, older| newer > older)
            && revisions.iter().all(|revision| (1..=through.0).contains(&revision.0))
            && !(more && revisions.is_empty());
        is_valid.then_some(Self { revisions, more })
    }
}
