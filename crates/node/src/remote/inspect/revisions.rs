//! Counts the revisions that have events, backwards from the current one, across all partitions.
//!
//! Invariant: a revision is counted only once every partition has reported all its revisions from that one on. A
//! transaction over several partitions counts once. At most one page per partition is in memory.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, Revision};

use super::gather::gather;
use super::holder::PAGE_REVISIONS_MAX;
use super::host::{Host, current};
use super::message::{Finding, Query};
use crate::remote::read::Error;

/// The revisions of one partition that are not counted yet.
struct Page {
    /// In descending order, and not empty if there are more.
    revisions: Vec<Revision>,
    more: bool,
}

/// Like [`mvcc::revision_before_last`]: the revision of the change before the last `count` ones, if the history is that
/// long. A concurrent compaction can only lower the result, so it never leaves fewer revisions above it.
pub async fn revision_before_last<H: Host>(host: &H, count: u64) -> Result<Option<Revision>, Error<H::Error>> {
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    count_back(host, count, PAGE_REVISIONS_MAX.min(count.saturating_add(1))).await
}

pub(super) async fn count_back<H: Host>(
    host: &H,
    mut count: usize,
    limit: usize,
) -> Result<Option<Revision>, Error<H::Error>> {
    let (mut through, mut exhausted) = (current(host, &[]).await?, host.partitions());
    let mut pages = BTreeMap::<GroupId, Page>::new();
    loop {
        for (partition, finding) in gather(host, &exhausted, &Query::Revisions { through, limit }).await? {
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
        exhausted = pages.iter().filter(|(_, page)| is_exhausted(page)).map(|(partition, _)| *partition).collect();
    }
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
