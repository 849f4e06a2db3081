//! Queries for the revision up to which partitions are settled, which watches need in order to continue.
//!
//! Invariant: a query returns a revision obtained after it was sent, so a stream that starts waiting while one is in
//! flight waits for the next. For each set of sources, one query at a time serves all waiters.

use std::collections::{BTreeMap, BTreeSet};

use base::GroupId;

use super::StreamId;
use super::feed::Source;

/// A query for a revision at or below which these sources will produce nothing more, and up to which all their changes
/// were forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// Not empty. If it contains [`Source::All`], it contains nothing else.
    pub(crate) sources: Vec<Source>,
    /// The number of queries before it.
    pub(crate) number: u64,
}

impl Query {
    /// The groups of the partitions that it is about; `all` are those of the cluster.
    #[must_use]
    pub fn groups(&self, all: &[GroupId]) -> Vec<GroupId> {
        let groups: BTreeSet<_> = self.sources.iter().flat_map(|source| source.groups(all)).collect();
        groups.into_iter().collect()
    }

    /// Whether the result applies to the source.
    pub(crate) fn covers(&self, source: &Source) -> bool {
        self.sources.contains(source) || self.sources.contains(&Source::All)
    }
}

/// What a stream waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// To respond to a progress request.
    Progress,
    /// For some of its partitions to reach what others have sent.
    Level,
    /// To send periodic progress to idle watches.
    Notices,
}

type Waiting = BTreeSet<(StreamId, Purpose)>;

#[derive(Debug, Default)]
pub(crate) struct Queries {
    wanted: BTreeMap<Vec<Source>, Waiting>,
    in_flight: BTreeMap<Vec<Source>, Waiting>,
}

impl Queries {
    /// The stream waits for the next query about these sources.
    pub(crate) fn want(&mut self, sources: impl IntoIterator<Item = Source>, stream: StreamId, purpose: Purpose) {
        let mut sources: Vec<_> = sources.into_iter().collect();
        if sources.contains(&Source::All) {
            sources = vec![Source::All];
        }
        if !sources.is_empty() {
            self.wanted.entry(sources).or_default().insert((stream, purpose));
        }
    }

    /// The stream is gone.
    pub(crate) fn forget(&mut self, stream: StreamId) {
        self.wanted.retain(|_, waiting| {
            waiting.retain(|(waits, _)| *waits != stream);
            !waiting.is_empty()
        });
    }

    /// The sources of the next query to send. Those of `merges` need one even if no stream does.
    pub(crate) fn next<'a>(&mut self, merges: impl Iterator<Item = &'a Source>) -> Option<Vec<Source>> {
        for source in merges.map(std::slice::from_ref).filter(|source| !self.in_flight.contains_key(*source)) {
            self.wanted.entry(source.to_vec()).or_default();
        }
        let sources = self.wanted.keys().find(|sources| !self.in_flight.contains_key(*sources))?.clone();
        let waiting = self.wanted.remove(&sources)?;
        self.in_flight.insert(sources.clone(), waiting);
        Some(sources)
    }

    /// Completes a query, and returns the streams that waited for it.
    pub(crate) fn complete(&mut self, query: &Query) -> Waiting {
        self.in_flight.remove(&query.sources).unwrap_or_default()
    }
}
