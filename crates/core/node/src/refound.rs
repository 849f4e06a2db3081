//! Founds a partition again after it has lost its majority: the work of [`ReplicaChange::Recover`], for every host.
//!
//! Invariant: the store changes in one atomic batch, whose mark names the new replica. A host makes that batch durable,
//! then restarts the log at the mark, and only then lists the new replica. After a crash it repeats all three steps.
//!
//! [`ReplicaChange::Recover`]: crate::moves::ReplicaChange::Recover

use std::time::Duration;

use base::{Ballot, Fault, GroupId, Index, NodeId, ReplicaId, Revision};
use kernel::{Entry, Mark, Member, Membership, Position, Protocol, Recovered, Remains};
use mvcc::{Engine, Machine, View};

/// The decision to found a partition again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refounding {
    /// The only voter of the new group.
    pub member: Member,
    /// The log index of its membership.
    pub index: Index,
    /// The revision and the compaction floor of its first state, from [`Request::SkipRevisions`].
    ///
    /// [`Request::SkipRevisions`]: crate::Request::SkipRevisions
    pub revision: Revision,
}

impl Refounding {
    /// Writes the first state of the new group to `store`, and returns its mark, at which the new log starts.
    ///
    /// `applied` is the mark of the store, and `entries` are all that follow it in the survivor's log. Without a
    /// survivor the store is empty, with the default mark. `cluster` is the store of group 0, which must have applied
    /// the decision.
    ///
    /// # Errors
    /// A store or a command is corrupt, or the write failed.
    pub fn run(
        &self,
        store: &dyn Engine,
        applied: Mark,
        entries: Vec<Entry>,
        cluster: &dyn View,
    ) -> Result<Mark, Fault> {
        if applied.membership.contains(self.member.replica) {
            return Ok(applied);
        }
        let (base, last) = (applied.position, entries.last().map_or(applied.position.index, |entry| entry.index));
        let promised = entries.iter().map(|entry| entry.stamp).fold(base.stamp, Ballot::max);
        let log = Recovered { promised, base, entries, last, mark: applied, ..Recovered::default() };
        // The protocol matters only for a log that does not start at the mark.
        let remains = remains(store.space().group(), self.member.node, Protocol::Raft, log)?;
        let (mark, mut row) = (self.mark_after(&remains.mark), Vec::new());
        kernel::wire::encode_mark(&mark, &mut row);
        let mut machine = Machine::open(store)?;
        let mut apply = machine.begin(store.view())?;
        for command in &remains.commands {
            apply.command(command, false)?;
        }
        apply.refound(cluster, self.revision)?;
        store.write(apply.finish(row.into()).0)?;
        Ok(mark)
    }

    /// Nodes follow the leader with the highest ballot that they have heard of, and the ballots of the lost replicas
    /// are unknown. The index is far above the end of their logs, and so also above the number of their elections.
    fn mark_after(&self, old: &Mark) -> Mark {
        let old_round = old.position.stamp.max(old.max_origin).round;
        let stamp = Ballot::new(self.index.0.max(old_round + 1), NodeId(0));
        let position = Position { index: self.index.max(old.position.index.next()), stamp };
        let membership = Membership { index: self.index, ..Membership::initial(&[self.member]) };
        Mark { position, max_origin: stamp, membership: membership.into() }
    }
}

/// Reads the log of a replica on `node` to its end.
///
/// # Errors
/// Those of [`Remains::read`].
pub fn remains(group: GroupId, node: NodeId, protocol: Protocol, log: Recovered) -> Result<Remains, Fault> {
    // The replica never runs, so its ID and its timeouts have no effect.
    let config = kernel::Config {
        group,
        node,
        replica: ReplicaId(node.0),
        protocol,
        heartbeat_interval: Duration::from_millis(100),
        election_timeout: Duration::from_secs(1),
        seed: 0,
        leader_priority: 0,
    };
    Remains::read(config, log)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kernel::EntryKind;
    use mvcc::{Command, GroupEngine, MemEngine, Put, Space};

    use super::*;

    const MEMBER: Member = Member { replica: ReplicaId(9), node: NodeId(1) };

    #[test]
    fn the_whole_log_is_applied_once_and_the_new_group_starts_above_it() {
        let store = GroupEngine::new(Arc::new(MemEngine::new()), Space::of(GroupId(2)).unwrap());
        let (cluster, ballot) = (MemEngine::new().view(), Ballot::new(5000, NodeId(2)));
        let put = Command::Put(Put { key: "key".into(), ..Put::default() }).encode();
        let payload = mvcc::stamp(&put, Revision(7));
        let entry = Entry { index: Index(1), stamp: ballot, origin: ballot, kind: EntryKind::Command, payload };
        let refounding = Refounding { member: MEMBER, index: Index(1000), revision: Revision(50) };

        let mark = refounding.run(&store, Mark::default(), vec![entry], &*cluster).unwrap();
        let state = mvcc::state(&*store.view()).unwrap();
        assert_eq!((state.keys, state.revision, state.compacted), (1, Revision(50), Revision(50)));
        assert_eq!(*mark.membership, Membership { index: Index(1000), ..Membership::initial(&[MEMBER]) });
        assert_eq!(mark.position.index, Index(1000));
        assert!(mark.max_origin > ballot, "{mark:?}");

        let rows = store.shared().rows();
        assert_eq!(refounding.run(&store, mark.clone(), Vec::new(), &*cluster), Ok(mark), "after a crash");
        assert_eq!(store.shared().rows(), rows);
    }
}
