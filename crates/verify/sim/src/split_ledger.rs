//! The ledger of splits and merges: compares the targets with their sources at each switch.
//!
//! Invariant: when they are opened, the targets together have exactly the events, pairs and hashes of their sources,
//! which never get another event. The stores are read as clients read them, without the copier's reader.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, Index, Revision};
use mvcc::{Change, Joined, ReadError, SplitState, View};
use placement::Replacement;

use crate::import_source::{compare_histories, history};

/// The states in which splits have left their sources and targets.
#[derive(Default)]
pub(crate) struct SplitLedger {
    /// The last sealed state that any replica of each source has had, and its index.
    sealed: BTreeMap<GroupId, (Index, Box<dyn View>)>,
    /// The first open state of each target.
    opened: BTreeMap<GroupId, Box<dyn View>>,
    /// By replaced source: its compaction floor, and the revisions from there on that its targets have.
    switched: BTreeMap<GroupId, (Revision, BTreeSet<Revision>)>,
}

impl SplitLedger {
    /// A replica has applied its log up to `index`, with these changes. `view` is its state then, in which a split has
    /// the state `split`.
    pub(crate) fn on_apply(
        &mut self,
        (group, index): (GroupId, Index),
        split: SplitState,
        changes: &[Change],
        view: impl FnOnce() -> Box<dyn View>,
    ) -> Result<(), String> {
        if let Some((floor, copied)) = self.switched.get(&group) {
            let mut revisions = changes.iter().map(|change| change.revision);
            return match revisions.find(|revision| revision >= floor && !copied.contains(revision)) {
                Some(revision) => Err(format!("{group} writes at revision {revision}, which its targets lack")),
                None => Ok(()),
            };
        }
        match split {
            SplitState::Sealed(..) if self.sealed.get(&group).is_none_or(|(known, _)| *known < index) => {
                self.sealed.insert(group, (index, view()));
            }
            SplitState::Opened => drop(self.opened.entry(group).or_insert_with(view)),
            _ => {}
        }
        if !changes.is_empty() && !matches!(split, SplitState::Sealed(..) | SplitState::Retired) {
            // The source was reopened, so the next switch needs another seal.
            self.sealed.retain(|source, (sealed_at, _)| *source != group || *sealed_at > index);
        }
        Ok(())
    }

    /// Group 0 has applied the switch. Returns the number of events that were compared.
    pub(crate) fn on_switch(&mut self, replacement: &Replacement) -> Result<u64, String> {
        let sources: Vec<_> = replacement.sources.iter().map(|source| source.group()).collect();
        let sealed = sources.iter().map(|source| {
            self.sealed.remove(source).map(|(_, view)| view).ok_or(format!("{source} is replaced, but is not sealed"))
        });
        let opened = replacement.targets.iter().map(|target| {
            self.opened.remove(&target.group()).ok_or(format!("{} replaces {sources:?} unopened", target.group()))
        });
        let (sealed, opened) = (sealed.collect::<Result<_, _>>()?, opened.collect::<Result<_, _>>()?);
        let compared = self.compare(&sources, sealed, opened).unwrap_or_else(|error| Err(error.to_string()));
        compared.map_err(|detail| format!("in the replacement of {sources:?}, {detail}"))
    }

    fn compare(
        &mut self,
        sources: &[GroupId],
        sealed: Vec<Box<dyn View>>,
        opened: Vec<Box<dyn View>>,
    ) -> Result<Result<u64, String>, ReadError> {
        let (mut compacted, mut end) = (Revision(i64::MIN), Revision(0));
        for source in &sealed {
            let state = mvcc::state(&**source)?;
            (compacted, end) = (compacted.max(state.compacted), end.max(state.newest()).max(state.compacted));
        }
        for target in &opened {
            let floor = mvcc::state(&**target)?.compacted;
            if floor != compacted {
                return Ok(Err(format!("a target is compacted at {floor}, and a source at {compacted}")));
            }
        }
        let sealed = sealed.into_iter().map(mvcc::without_split).collect::<Result<_, _>>()?;
        let (original, copy) = (Joined::new(sealed, end)?, Joined::new(opened, end)?);
        let (expected, found) = (mvcc::hash(&original, end)?, mvcc::hash(&copy, end)?);
        let changes = history(&copy, compacted)?;
        let copied = || (compacted, changes.iter().map(|change| change.revision).collect());
        self.switched.extend(sources.iter().map(|source| (*source, copied())));
        Ok(compare_histories(&copy, &original, end)?.and_then(|()| match found == expected {
            true => Ok(changes.iter().map(|change| change.events.len() as u64).sum()),
            false => Err(format!("the copy has the state {found:?}, and the source {expected:?}")),
        }))
    }
}
