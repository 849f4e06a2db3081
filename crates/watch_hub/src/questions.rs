//! What has to be asked about partitions before watches can go on: up to which revision nothing is still to come.
//!
//! Invariant: a question is answered with a revision from after it was asked. So whoever begins to wait while one is
//! under way waits for the next. There is one question at a time about the same sources, for all who wait.

use std::collections::{BTreeMap, BTreeSet};

use base::GroupId;

use super::StreamId;
use super::feed::Source;

/// Asks for a revision at or below which nothing is still to come from these sources, and up to which everything has
/// been passed on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    /// Not empty. [`Source::All`] stands alone.
    pub(crate) sources: Vec<Source>,
}

impl Question {
    /// The groups of the partitions that it is about; `all` are those of the cluster.
    #[must_use]
    pub fn groups(&self, all: &[GroupId]) -> Vec<GroupId> {
        let groups = |source: &Source| match source {
            Source::Partition(group) => vec![*group],
            Source::All => all.to_vec(),
        };
        self.sources.iter().flat_map(groups).collect()
    }

    /// Whether its answer says something about the source.
    pub(crate) fn covers(&self, source: Source) -> bool {
        self.sources.contains(&source) || self.sources.contains(&Source::All)
    }
}

/// What a stream waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// To tell its client how far it is, since that asked.
    Progress,
    /// For some of its partitions to reach what others have sent.
    Level,
    /// To tell idle watches how far they are.
    Notices,
}

type Waiting = BTreeSet<(StreamId, Purpose)>;

#[derive(Debug, Default)]
pub(crate) struct Questions {
    wanted: BTreeMap<Vec<Source>, Waiting>,
    asked: BTreeMap<Vec<Source>, Waiting>,
}

impl Questions {
    /// The stream waits for the next question about these sources.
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

    /// What is to be asked now. Merged changes may wait to hear of all partitions, whether a stream does or not.
    pub(crate) fn next(&mut self, is_merge_waiting: bool) -> Option<Question> {
        let all = [Source::All];
        if is_merge_waiting && !self.asked.contains_key(&all[..]) {
            self.wanted.entry(all.to_vec()).or_default();
        }
        let sources = self.wanted.keys().find(|sources| !self.asked.contains_key(*sources))?.clone();
        let waiting = self.wanted.remove(&sources)?;
        self.asked.insert(sources.clone(), waiting);
        Some(Question { sources })
    }

    /// Who waited for the answer.
    pub(crate) fn answered(&mut self, question: &Question) -> Waiting {
        self.asked.remove(&question.sources).unwrap_or_default()
    }
}
