//! Makes a member's feed and its hubs follow the splits and merges of partitions.
//!
//! Invariant: a target continues from the lowest cursor of its sources. A sealed source does not advance that, and a
//! grant to a target stops an idle one. So it is below every write that the targets accept, and they have the history
//! from there.

use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use mvcc::Span;
use placement::{PartitionId, Reach};
use watch_hub::{Hub, KeyMap, Source};

use super::member::{Feed, Followed};
use super::subscriptions::Subscriber;
use crate::routing::Routing;

/// The change from one routing to a later one.
pub struct Rerouting<'a> {
    /// The routing that the feed has followed so far.
    pub before: &'a Routing,
    /// The new routing.
    pub after: &'a Routing,
}

impl KeyMap for Rerouting<'_> {
    fn predecessors(&self) -> Vec<GroupId> {
        self.before.partitions()
    }

    fn successors(&self, partition: GroupId) -> Vec<GroupId> {
        self.after.successors(self.before, &[partition])
    }

    fn source_of(&self, span: &Span, start: Revision) -> Source {
        self.after.source_of(span, start)
    }
}

impl Routing {
    /// The partitions that hold these keys, and their history from revision `start` on.
    #[must_use]
    pub fn source_of(&self, span: &Span, start: Revision) -> Source {
        match self.reach_of(span, start) {
            Reach::One(partition) => Source::Partition(partition.group()),
            Reach::Several(partitions) => Source::Several(partitions.iter().copied().map(PartitionId::group).collect()),
            Reach::All => Source::All,
        }
    }
}

impl Feed {
    /// Follows a map with further splits or merges. `known` is the newest revision that the member knows to exist.
    ///
    /// `hubs` are all hubs of the member, with their numbers. The feed must have adopted them, and they must have been
    /// passed all its steps. Afterwards the host must make the waiting requests read their keys again.
    pub fn switch(&mut self, map: &impl KeyMap, known: Revision, hubs: &mut [(usize, &mut Hub)]) {
        for (number, hub) in &mut *hubs {
            self.update_hub(*number, hub);
        }
        let followed = std::mem::take(&mut self.followed);
        self.newest = followed.values().map(|followed| followed.cursor.after).fold(self.newest.max(known), Ord::max);
        // No subscription needs the earlier changes of a partition that is not followed: a later watch reads history up
        // to `newest`. Starting without a cursor would be a gap for a watch that a rule has moved there.
        let mut cursors = BTreeMap::new();
        for partition in &self.partitions {
            let after = followed.get(partition).map_or(self.newest, |followed| followed.cursor.after);
            let choose = if planted(Defect::MergedFromHigherCursor) { Ord::max } else { Ord::min };
            for successor in map.successors(*partition) {
                cursors.entry(successor).and_modify(|other| *other = choose(*other, after)).or_insert(after);
            }
        }
        self.partitions = cursors.keys().copied().collect();
        for (number, hub) in hubs {
            for (watcher, source) in hub.switch(map, &cursors) {
                self.subscriptions.set_source(Subscriber::Watch(*number, watcher), source);
            }
        }
        self.subscriptions.leave_retired(&self.partitions, |span| map.source_of(span, Revision(0)));
        let needed: Vec<_> =
            self.subscriptions.sources().into_iter().flat_map(|of| of.groups(&self.partitions)).collect();
        for partition in needed {
            let settle_at = followed.get(&partition).map_or_default(|followed| followed.cursor.settle_at);
            self.followed.insert(partition, Followed::at(cursors[&partition], settle_at));
        }
    }
}

#[cfg(test)]
mod tests {
    use base::planted::plant;
    use mvcc::AddedRules;
    use placement::PartitionMap;

    use super::*;

    /// The cursor of the target, after partitions 1 and 2 were merged at these cursors.
    fn merged_cursor(cursors: [i64; 2]) -> Revision {
        let three = PartitionMap::ordered(vec!["m".into(), "z".into()]).unwrap();
        let mut merged = three.splits().to_vec();
        merged[0].targets = [4, 3].map(PartitionId).to_vec();
        merged[0].division = placement::Division::Bounds(vec!["z".into()]);
        let [before, after] = [three.splits(), &merged]
            .map(|splits| Routing::new(&PartitionMap::default(), splits, &AddedRules::default()).unwrap());
        let mut feed = Feed::new(before.partitions());
        for ((group, key), cursor) in [(GroupId(1), "a"), (GroupId(2), "n")].into_iter().zip(cursors) {
            feed.subscribe(Source::Partition(group), Span::Key(key.into()));
            feed.followed.insert(group, Followed::at(Revision(cursor), Revision(0)));
        }
        feed.switch(&Rerouting { before: &before, after: &after }, Revision(99), &mut []);
        feed.followed[&GroupId(4)].cursor.after
    }

    #[test]
    fn a_merged_partition_continues_from_the_lower_cursor() {
        let check = || [[10, 50], [50, 10]].map(merged_cursor) == [Revision(10); 2];
        assert!(check());
        plant(Some(Defect::MergedFromHigherCursor));
        let is_found = !check();
        plant(None);
        assert!(is_found);
    }
}
