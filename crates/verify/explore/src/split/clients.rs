//! The stores and their clients: writes, compactions and the end of a lease.
//!
//! A gateway may have an outdated map for ever, so a source gets requests after the switch too. The history of the
//! keys is recorded from the outcomes alone, and shares no code with the stores.

use std::collections::{BTreeMap, BTreeSet};

use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{
    Command, Compact, DeleteRange, Lease, LeaseExpire, LeaseGrant, LeaseInstance, LeaseStep, OutcomeResult, Put,
    Reject, Stamped,
};

use super::commits::{CommitRequest, Commits};
use super::store::{Store, fault};
use super::transactions::{Open, TxnRequest};
use super::{Budget, Config, Covered, Situation};
use crate::shared::Shared;

/// Key `n` belongs to source and target `n % 2`. Keys from [`FIRST_LEASED`] on are attached to the lease.
pub(super) const KEYS: usize = 4;
const FIRST_LEASED: usize = 2;
pub(super) const LEASE: LeaseId = LeaseId(7);

/// Something that a client, or the lease logic of group 0, does.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    Put(GroupId, usize),
    Delete(GroupId, usize),
    Txn(TxnRequest),
    Compact,
    Sweep(GroupId),
    Expire,
    End(GroupId, u64),
    RemoveLease,
    Recorded(CommitRequest),
}

/// The stores of all groups, and what their clients know.
#[derive(Clone, Hash)]
pub(super) struct Cluster {
    /// A split has one source twice.
    pub(super) sources: [GroupId; 2],
    pub(super) names: Shared<[Bytes; KEYS]>,
    pub(super) stores: BTreeMap<GroupId, Shared<Store>>,
    /// The targets that have replaced the sources. A merge has one target twice.
    pub(super) successors: Option<[GroupId; 2]>,
    /// For each key: whether it exists after each revision that has changed it.
    pub(super) history: Shared<[BTreeMap<Revision, bool>; KEYS]>,
    /// The last revision that was issued.
    pub(super) revision: Revision,
    pub(super) compacted: Revision,
    pub(super) open: Vec<Open>,
    pub(super) commits: Commits,
    /// The groups that have applied the end of the lease since its notes last changed.
    ended: BTreeSet<GroupId>,
    /// The ends for the sources, by the notes from before the switch.
    outdated_ends: Vec<(GroupId, u64)>,
    pub(super) covered: Covered,
}

pub(super) const fn lease_of(key: usize) -> LeaseId {
    if key >= FIRST_LEASED { LEASE } else { LeaseId(0) }
}

impl Cluster {
    /// Sources with the initial keys, and with the lease if they ever use it.
    pub(super) fn new(config: &Config, sources: [GroupId; 2], names: [Bytes; KEYS]) -> Result<Self, String> {
        let mut cluster = Self {
            sources,
            names: Shared::new(names),
            stores: [GroupId::META, sources[0], sources[1]]
                .map(|group| (group, Shared::new(Store::latest(group))))
                .into(),
            successors: None,
            history: Shared::new(Default::default()),
            revision: Revision(1),
            compacted: Revision(-1),
            open: Vec::new(),
            commits: Commits::default(),
            ended: BTreeSet::new(),
            outdated_ends: Vec::new(),
            covered: Covered::default(),
        };
        cluster.apply(GroupId::META, Command::LeaseGrant(LeaseGrant { id: LEASE, ttl_s: 10 }))?;
        let leased = config.initial_keys.iter().chain(config.written_keys).filter(|key| **key >= FIRST_LEASED);
        let noted: BTreeSet<_> = leased.map(|key| sources[key % 2]).collect();
        for source in noted.into_iter().filter(|source| *source != GroupId::META) {
            let copy =
                |cluster: &Self| cluster.lease().map(|it| LeaseInstance { id: LEASE, instance: it.highest_number() });
            let notes = cluster.lease_instances().into_iter().map(|lease| (lease, source)).collect();
            cluster.apply(GroupId::META, Command::LeaseStep(LeaseStep::Note(notes)))?;
            cluster.apply(source, Command::LeaseStep(LeaseStep::Copy(copy(&cluster).into_iter().collect())))?;
        }
        config.initial_keys.iter().try_for_each(|key| cluster.write(sources[key % 2], *key, true))?;
        cluster.commits.since = cluster.revision;
        Ok(cluster)
    }

    pub(super) fn store(&self, group: GroupId) -> &Shared<Store> {
        &self.stores[&group]
    }

    pub(super) fn store_mut(&mut self, group: GroupId) -> &mut Store {
        self.stores.get_mut(&group).expect("no store is ever deleted")
    }

    /// The group to which the current map routes a key.
    pub(super) fn owner(&self, key: usize) -> GroupId {
        self.successors.unwrap_or(self.sources)[key % 2]
    }

    /// The groups to which some gateway routes a key.
    pub(super) fn routes(&self, key: usize) -> BTreeSet<GroupId> {
        [self.sources[key % 2], self.owner(key)].into()
    }

    /// The lease as group 0 has it.
    pub(super) fn lease(&self) -> Option<Lease> {
        mvcc::lease(&*self.store(GroupId::META).view(), LEASE).expect("the machine has written the row")
    }

    pub(super) fn exists(&self, key: usize) -> bool {
        self.history[key].values().next_back() == Some(&true)
    }

    /// Whether the lease and all transactions that have begun to end have done so.
    pub(super) fn is_settled(&self) -> bool {
        self.open.is_empty() && self.lease().is_none_or(|lease| !lease.is_closing)
    }

    /// Records the switch. `lease` is the lease as it was before.
    pub(super) fn on_switched(&mut self, targets: [GroupId; 2], lease: Option<Lease>) -> Result<(), String> {
        self.successors = Some(targets);
        self.ended.clear();
        self.outdated_ends = lease.filter(|lease| lease.is_closing).into_iter().flat_map(|lease| lease.noted).collect();
        let floors = self.sources.map(|source| self.store(source).state().compacted);
        self.covered.add_if(floors[0] != floors[1], Situation::MergedUnequalFloors);
        if self.sources[0] == GroupId::META {
            // The revision oracle starts.
            let reserved = mvcc::reserved_revisions(&*self.store(GroupId::META).view()).map_err(fault)?;
            self.revision = reserved.unwrap_or(Revision(1));
        }
        Ok(())
    }

    pub(super) fn requests(&self, config: &Config, left: &Budget) -> Vec<Request> {
        let mut requests = Vec::new();
        for &key in config.written_keys {
            if left.writes > 0 {
                for group in self.routes(key) {
                    requests.push(Request::Put(group, key));
                    requests.extend(self.exists(key).then_some(Request::Delete(group, key)));
                }
            }
            if left.transactions > 0 {
                requests.extend(self.txn_starts(key).into_iter().map(Request::Txn));
            }
        }
        requests.extend(self.txn_ends().into_iter().map(Request::Txn));
        if self.open.is_empty() && left.compactions > 0 && self.compacted < self.revision {
            requests.push(Request::Compact);
        }
        let can_sweep = |(_, store): &(&GroupId, &Shared<Store>)| self.compacted.0 > 0 && store.can_sweep();
        requests.extend(self.stores.iter().filter(can_sweep).map(|(group, _)| Request::Sweep(*group)));
        requests.extend(self.lease_requests(left));
        if left.commits > 0 {
            requests.extend(self.commit_requests().into_iter().map(Request::Recorded));
        }
        requests
    }

    fn lease_requests(&self, left: &Budget) -> Vec<Request> {
        let mut ends = self.outdated_ends.clone();
        let mut requests = Vec::new();
        match self.lease() {
            Some(lease) if lease.is_closing => {
                let missing: Vec<_> = lease.noted.into_iter().filter(|(it, _)| !self.ended.contains(it)).collect();
                requests.extend(missing.is_empty().then_some(Request::RemoveLease));
                ends.extend(missing);
            }
            Some(_) if left.expiries > 0 => requests.push(Request::Expire),
            Some(_) | None => {}
        }
        requests.extend(ends.into_iter().map(|(group, number)| Request::End(group, number)));
        requests
    }

    pub(super) fn take(&mut self, request: Request, left: &mut Budget) -> Result<(), String> {
        match request {
            Request::Put(group, key) | Request::Delete(group, key) => {
                left.writes -= 1;
                self.write(group, key, matches!(request, Request::Put(..)))
            }
            Request::Txn(request) => {
                left.transactions -= u8::from(matches!(request, TxnRequest::Put(_) | TxnRequest::Swap(_)));
                self.take_txn_request(request)
            }
            Request::Compact => {
                left.compactions -= 1;
                self.compact()
            }
            Request::Sweep(group) => self.store_mut(group).sweep(),
            Request::Expire => self.expire(),
            Request::End(group, number) => self.end(group, number),
            Request::Recorded(request) => {
                left.commits -= 1;
                self.take_commit_request(request)
            }
            Request::RemoveLease => {
                let leases = self.lease_instances();
                self.apply(GroupId::META, Command::LeaseStep(LeaseStep::Remove(leases))).map(drop)
            }
        }
    }

    /// Applies a command, at the next revision if it needs one.
    pub(super) fn execute(&mut self, group: GroupId, command: Command) -> Result<OutcomeResult, String> {
        let is_stamped = group != GroupId::META && command.needs_revision();
        let revision = Revision(self.revision.0 + i64::from(is_stamped));
        let command =
            if is_stamped { Command::Stamped(Box::new(Stamped { revision, rules: 0, command })) } else { command };
        let outcome = self.store_mut(group).apply(&command)?;
        self.revision = if group == GroupId::META { revision.max(outcome.revision) } else { revision };
        self.covered.add_if(outcome.result == OutcomeResult::Rejected(Reject::Moved), Situation::RequestMoved);
        Ok(outcome.result)
    }

    /// Like [`Self::execute`], but returns `None` for an expected reject, and fails for any other.
    pub(super) fn apply(&mut self, group: GroupId, command: Command) -> Result<Option<OutcomeResult>, String> {
        let result = self.execute(group, command)?;
        self.accepted(group, result)
    }

    fn accepted(&self, group: GroupId, result: OutcomeResult) -> Result<Option<OutcomeResult>, String> {
        match result {
            OutcomeResult::Rejected(Reject::Moved) if self.sources.contains(&group) => Ok(None),
            OutcomeResult::Rejected(Reject::LeaseNotFound) => Ok(None),
            OutcomeResult::Rejected(reject) => Err(format!("P4: group {} rejects a request: {reject}", group.0)),
            result => Ok(Some(result)),
        }
    }

    pub(super) fn put(&self, key: usize) -> Put {
        Put { key: self.names[key].clone(), value: Bytes::from_static(b"v"), lease: lease_of(key), ..Put::default() }
    }

    fn write(&mut self, group: GroupId, key: usize, is_put: bool) -> Result<(), String> {
        let delete = || Command::DeleteRange(DeleteRange { key: self.names[key].clone(), ..DeleteRange::default() });
        let command = if is_put { Command::Put(self.put(key)) } else { delete() };
        let result = self.execute(group, command)?;
        if result == OutcomeResult::Rejected(Reject::Conflict) && self.is_queued(group, key) {
            self.covered.add_if(true, Situation::WriteConflicted);
        } else if self.accepted(group, result)?.is_some() {
            self.history[key].insert(self.revision, is_put);
        }
        Ok(())
    }

    fn compact(&mut self) -> Result<(), String> {
        let revision = self.revision;
        for group in BTreeSet::from([self.owner(0), self.owner(1)]) {
            if self.apply(group, Command::Compact(Compact { revision }))?.is_some() {
                self.compacted = revision;
                self.covered.add_if(self.store(group).state().split.source().is_some(), Situation::CompactedDuringCopy);
            }
        }
        Ok(())
    }

    fn lease_instances(&self) -> Vec<LeaseInstance> {
        self.lease().map(|lease| LeaseInstance { id: LEASE, instance: lease.instance }).into_iter().collect()
    }

    /// The leader repeats an expiry that is rejected, so it uses no budget.
    fn expire(&mut self) -> Result<(), String> {
        let leases = self.lease_instances();
        if self.apply(GroupId::META, Command::LeaseExpire(LeaseExpire { leases }))?.is_some() && self.lease().is_none()
        {
            self.on_ended(GroupId::META);
        }
        Ok(())
    }

    fn end(&mut self, group: GroupId, number: u64) -> Result<(), String> {
        self.outdated_ends.retain(|(source, _)| *source != group);
        let command = Command::LeaseStep(LeaseStep::End(vec![LeaseInstance { id: LEASE, instance: number }]));
        // A rejected or skipped end is repeated without limit. It must leave no trace, or the search would not end.
        let mut next = self.clone();
        if next.apply(group, command)?.is_none() {
            return Ok(());
        }
        let is_used = (FIRST_LEASED..KEYS).any(|key| self.is_queued(group, key));
        if is_used && mvcc::lease(&*next.store(group).view(), LEASE).map_err(fault)?.is_some() {
            return Ok(());
        }
        *self = next;
        self.ended.insert(group);
        self.covered.add_if(!self.sources.contains(&group), Situation::LeaseEndedInTarget);
        self.on_ended(group);
        Ok(())
    }

    /// Records that a group has reported the deletion of its keys of the lease.
    fn on_ended(&mut self, group: GroupId) {
        for key in FIRST_LEASED..KEYS {
            if self.exists(key) && self.owner(key) == group {
                self.history[key].insert(self.revision, false);
            }
        }
    }
}
