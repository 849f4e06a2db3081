//! Recovers what a group committed from the log of its last surviving replica.
//!
//! Invariant: every entry in the log counts. An entry after the known commit index may have been acknowledged, and the
//! replicas that would know are gone. Acknowledged entries that are not in this log are lost.

use base::planted::{Defect, planted};
use base::{Fault, Index, Instant};
use bytes::Bytes;

use crate::config::Config;
use crate::entry::{EntryKind, Mark};
use crate::ready::Recovered;
use crate::replica::Replica;

/// What follows the state of the state machine, to the end of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remains {
    /// The commands that have an effect, in order.
    pub commands: Vec<Bytes>,
    /// The index of each of them.
    pub indexes: Vec<Index>,
    /// The position after them, with the last membership.
    pub mark: Mark,
}

impl Remains {
    /// Reads a replica's log to its end, as if all of it were committed.
    ///
    /// # Errors
    /// Those of [`Replica::new`].
    pub fn read(config: Config, recovered: Recovered) -> Result<Self, Fault> {
        let Replica { log, mut timeline, commit, .. } = Replica::new(config, recovered, Instant(0))?;
        let mut commands = Vec::new();
        let mut indexes = Vec::new();
        for entry in log.iter_from(timeline.mark().position.index.next()) {
            if entry.index > commit && planted(Defect::LogEndForgotten) {
                break;
            }
            if timeline.hand_out(entry) && entry.kind == EntryKind::Command {
                commands.push(entry.payload.clone());
                indexes.push(entry.index);
            }
        }
        Ok(Self { commands, indexes, mark: timeline.mark().clone() })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use base::{Ballot, GroupId, NodeId, ReplicaId};

    use super::*;
    use crate::config::Protocol;
    use crate::entry::{Entry, Position};
    use crate::membership::{Member, Membership};

    fn config(protocol: Protocol) -> Config {
        Config {
            group: GroupId(0),
            node: NodeId(1),
            replica: ReplicaId(1),
            protocol,
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            seed: 1,
            leader_priority: 0,
        }
    }

    fn command(index: u64, stamp: u64, origin: u64, payload: &'static str) -> Entry {
        let ballot = |round| Ballot::new(round, NodeId(2));
        let payload = Bytes::from_static(payload.as_bytes());
        Entry { index: Index(index), stamp: ballot(stamp), origin: ballot(origin), kind: EntryKind::Command, payload }
    }

    fn recovered(applied: u64, entries: Vec<Entry>) -> Recovered {
        let members = [1, 2, 3].map(|id| Member { replica: ReplicaId(id), node: NodeId(id) });
        let stamp = if applied == 0 { Ballot::ZERO } else { Ballot::new(1, NodeId(2)) };
        let position = Position { index: Index(applied), stamp };
        let promised = Ballot::new(9, NodeId(2));
        let mark = Mark { position, max_origin: stamp, membership: Membership::initial(&members).into() };
        let last = entries.last().map_or(position.index, |entry| entry.index);
        Recovered { promised, accepted: promised, base: position, entries, last, mark, ..Recovered::default() }
    }

    #[test]
    fn everything_behind_the_known_commit_index_counts_under_every_protocol() {
        for protocol in Protocol::ALL {
            let entries = vec![command(4, 1, 1, "a"), command(5, 2, 2, "b"), command(6, 2, 2, "c")];
            let remains = Remains::read(config(*protocol), recovered(3, entries)).expect("a sound log");
            assert_eq!(remains.commands, ["a", "b", "c"], "{protocol}");
            assert_eq!(remains.mark.position.index, Index(6));
            assert_eq!(remains.mark.membership.voters.len(), 3);
        }
    }

    #[test]
    fn an_entry_of_a_superseded_leader_has_no_effect() {
        let entries = vec![command(1, 5, 3, "new"), command(2, 5, 2, "old"), command(3, 5, 5, "newer")];
        let remains = Remains::read(config(Protocol::MultiPaxos), recovered(0, entries)).expect("a sound log");
        assert_eq!(remains.commands, ["new", "newer"]);
    }

    #[test]
    fn an_empty_log_adds_nothing() {
        let remains = Remains::read(config(Protocol::Raft), recovered(7, Vec::new())).expect("a sound log");
        assert_eq!((remains.commands.len(), remains.mark.position.index), (0, Index(7)));
    }
}
