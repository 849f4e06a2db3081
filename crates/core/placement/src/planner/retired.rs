//! Removes the groups that splits and merges have retired.
//!
//! Invariant: a group is removed only after one of its replicas was seen retired and without a record of a transaction.
//! Every transaction that it has voted for has then finished everywhere, and it refuses all later ones. The delay only
//! spares late requests an unknown outcome.

use std::collections::BTreeMap;
use std::time::Duration;

use base::{GroupId, Instant};

use crate::layout::Observed;
use crate::topology::{Role, Topology};

/// Times the removals.
#[derive(Debug)]
pub(super) struct Retired {
    request_timeout: Duration,
    /// When each unused group was first seen, and the version of the topology then.
    unused: BTreeMap<GroupId, (Instant, u64)>,
}

impl Retired {
    pub(super) const fn new(request_timeout: Duration) -> Self {
        Self { request_timeout, unused: BTreeMap::new() }
    }

    pub(super) fn remove_unused(&mut self, now: Instant, topology: &mut Topology, observed: &Observed) {
        let retired = topology.replacements.iter().flat_map(|it| &it.sources).map(|source| source.group());
        let unused = retired.filter(|group| topology.rows.contains_key(group) && observed.is_unused(*group));
        let since = |group| (group, self.unused.get(&group).copied().unwrap_or((now, topology.version)));
        self.unused = unused.map(since).collect();
        for (group, (since, version)) in &self.unused {
            let is_due = now.since(*since) >= self.request_timeout && observed.all_follow(*version);
            if is_due && topology.role(*group) == Role::Retired {
                topology.remove_group(*group);
            }
        }
    }
}
