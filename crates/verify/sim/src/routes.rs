//! Maps the requests of simulated clients to partitions, using the server's routing.
//!
//! Invariant: requests without keys go to group 0, as do all requests in a cluster with one partition.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use base::{Fault, GroupId, Revision};
use mvcc::{AddedRules, Command, Span};
use placement::{PartitionMap, Topology};
use procedures::routing::{self, Route, Routing};

use crate::config::Config;
use crate::history::ClientRequest;
use crate::workload::FORKS;

/// The routing after some number of splits and merges, without the rules that are added during the run.
pub(crate) struct Routes {
    founded: PartitionMap,
    routing: Routing,
    /// One more than the highest group.
    groups: u64,
}

impl Routes {
    /// The routing that the cluster is founded with.
    pub(crate) fn new(config: &Config) -> Self {
        Self::of(config, &Topology::default())
    }

    /// The routing of a topology.
    pub(crate) fn of(config: &Config, topology: &Topology) -> Self {
        let founded = config.map();
        let routing = Routing::of(&founded, topology, &AddedRules::default()).expect("the splits are valid");
        let groups = routing.partitions().last().map_or(1, |group| group.0 + 1);
        Self { founded, routing, groups }
    }

    pub(crate) const fn routing(&self) -> &Routing {
        &self.routing
    }

    /// The routing with these added rules.
    pub(crate) fn with_rules(&self, added: &AddedRules) -> Result<Routing, Fault> {
        self.routing.with_rules(&self.founded, added)
    }

    /// Whether the keys are in several partitions, and not in group 0.
    pub(crate) const fn is_partitioned(&self) -> bool {
        self.groups > 1
    }

    /// The groups that hold the clients' keys.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = GroupId> + use<> {
        self.routing.partitions().into_iter()
    }

    /// The group that serves this request. `None` if its keys may be in several.
    pub(crate) fn group_of(&self, request: &ClientRequest) -> Option<GroupId> {
        match request {
            ClientRequest::Write(command) => match routing::of_command(&self.routing, command) {
                Route::Group(group) => Some(group),
                Route::EveryPartition { .. } => Some(GroupId::META),
                Route::CrossPartition => None,
            },
            ClientRequest::Read(_) | ClientRequest::ReadAt(..) | ClientRequest::ReadTxn(_) => {
                <[GroupId; 1]>::try_from(self.groups_of(request)).ok().map(|[only]| only)
            }
            ClientRequest::KeepAlive(_) | ClientRequest::Lock { .. } | ClientRequest::Unlock { .. } => {
                Some(GroupId::META)
            }
        }
    }

    /// The groups whose state a read needs. Any other request counts for its one group, or for all partitions.
    pub(crate) fn groups_of(&self, request: &ClientRequest) -> Vec<GroupId> {
        match request {
            ClientRequest::Read(read) | ClientRequest::ReadAt(_, read) => {
                self.routing.groups(&self.routing.reach(&read.key, &read.range_end, read.revision))
            }
            ClientRequest::ReadTxn(txn) => self.routing.groups(&routing::of_txn(&self.routing, txn)),
            ClientRequest::Write(_)
            | ClientRequest::KeepAlive(_)
            | ClientRequest::Lock { .. }
            | ClientRequest::Unlock { .. } => {
                self.group_of(request).map_or_else(|| self.routing.partitions(), |group| vec![group])
            }
        }
    }

    /// The groups that may hold some of these keys.
    pub(crate) fn groups_in(&self, span: &Span) -> Vec<GroupId> {
        self.routing.groups(&self.routing.reach_of(span, Revision(0)))
    }

    /// The connection number to record in the history. A node may lag in one partition and not in another, so its
    /// responses are monotonic only among requests for the same partitions. Each such set counts as a connection.
    pub(crate) fn connection(&self, number: u64, request: &ClientRequest) -> u64 {
        if self.groups == 1 {
            return number;
        }
        let groups = match request {
            // An added rule may send it to any partition.
            ClientRequest::Write(Command::Put(put)) if put.key.starts_with(FORKS.as_bytes()) => Vec::new(),
            _ => self.groups_of(request),
        };
        BuildHasherDefault::<DefaultHasher>::new().hash_one((number, groups))
    }
}

#[cfg(test)]
mod tests {
    use mvcc::{Put, RangeRequest, Txn};

    use super::*;

    fn read(key: &'static str, range_end: &'static str) -> ClientRequest {
        ClientRequest::Read(RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() })
    }

    #[test]
    fn requests_go_where_their_keys_are() {
        let put = |key: &'static str| Put { key: key.into(), ..Put::default() };
        let both = |one, two| {
            let success = vec![mvcc::Op::Put(put(one)), mvcc::Op::Put(put(two))];
            ClientRequest::Write(Command::Txn(Txn { success, ..Txn::default() }))
        };
        let one = Routes::new(&Config::new(1));
        assert_eq!(one.group_of(&both("k01", "k02")), Some(GroupId::META));
        let many = Routes::new(&Config { distributes_keys: false, ..Config::new(1) }.with_partitions(16));
        let group = many.group_of(&ClientRequest::Write(Command::Put(put("k01")))).expect("one key");
        assert!(group > GroupId::META);
        assert_eq!(many.group_of(&both("k01", "k01")), Some(group));
        assert_eq!(many.group_of(&both("k01", "k02")), None);
        assert!(many.group_of(&both("bank/1", "bank/2")).is_some(), "a directory stays together");
        assert_eq!(many.groups_of(&read("k01", "k05")).len(), 16);
        assert_eq!(many.groups_of(&read("fork/", "fork0")).len(), 16, "by their rule");
        assert_eq!(many.groups_of(&read("k01", "")), [group]);
        assert_ne!(many.connection(3, &read("k01", "")), many.connection(3, &read("k01", "k05")));
    }
}
