//! A cluster for tests of procedures with absent replicas.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use base::{GroupId, LeaseId, NodeId, Revision};
use bytes::Bytes;
use futures_util::FutureExt;
use mvcc::cross_partition::{Evaluation, Part};
use mvcc::{Auth, Command, Engine as _, Lease, LeaseInstance, LeaseStep, Need, Outcome, Reject};
use placement::Table;

use super::{Decision, WriteHost, serve_query, serve_write};
use crate::host::Failure;
use crate::host::test_cluster::{self, Base, Error, Scenario, deref_to_base};
use crate::remote::{Call, CallFailure, HolderError, Holders, Locator, Reply, Service};
use node::revision_oracle::{Authorization, split_authorized};
use node::{LeaseRequestKind, TxnPart};

pub(super) const PARTITIONS: [GroupId; 2] = [GroupId(1), GroupId(2)];
/// An encoded [`Evaluation`] whose outermost list is refused with [`Reject::LeaseNotFound`].
const LEASE_NOT_FOUND: &[u8] = b"\x01\0\0\x01\0\0\x0a\0\0\0";

/// Members 2 and 3 hold the first partition, and members 3 and 4 the second. Member 1 holds none.
pub(super) struct Cluster {
    base: Base,
    /// The members that execute calls, but whose replies are lost.
    pub(super) mute: RefCell<BTreeSet<u64>>,
    /// Whether the replies to writes are lost.
    pub(super) loses_writes: Cell<bool>,
    /// Whether the copies for which no request waits are lost.
    pub(super) loses_copies: Cell<bool>,
    /// The member whose quota is exhausted.
    pub(super) full: Cell<Option<u64>>,
    /// See [`WriteHost::leaders_check_space`].
    pub(super) leaders_check_space: Cell<bool>,
    /// Whether the leaders decline the parts that no holder has checked.
    pub(super) declines: Cell<bool>,
    /// The members that have checked their quota, once for each check.
    pub(super) checked: RefCell<Vec<u64>>,
    /// The member whose replicas leave it when it next uses one, and the error that it gets.
    pub(super) leaving: RefCell<Option<(u64, Error)>>,
    /// The number of transactions that have committed.
    pub(super) committed: Cell<usize>,
    /// The number of proposals that are applied before all further ones fail.
    pub(super) proposals_left: Cell<usize>,
}

deref_to_base!(Cluster);

type Member<'a> = test_cluster::Member<'a, Cluster>;

impl Cluster {
    pub(super) fn new() -> Self {
        let (mute, loses_writes, loses_copies, full, leaving, committed) = Default::default();
        let (base, proposals_left) = (Base::new(2, 0), Cell::new(usize::MAX));
        let (leaders_check_space, declines, checked) = Default::default();
        Self {
            base,
            mute,
            loses_writes,
            loses_copies,
            full,
            leaders_check_space,
            declines,
            checked,
            leaving,
            committed,
            proposals_left,
        }
    }

    /// A cluster that imports from its first revision on.
    pub(super) fn standby() -> Self {
        let cluster = Self::new();
        for group in [GroupId::META].into_iter().chain(PARTITIONS) {
            cluster.machine(group, |machine| {
                let mut apply = machine.begin(cluster.view(group)).unwrap();
                apply.begin_import(mvcc::State::FRESH.compacted).unwrap();
                cluster.store(group).write(apply.finish(Bytes::from_static(b"mark")).0).unwrap();
            });
        }
        cluster
    }

    pub(super) fn member(&self, id: u64) -> Member<'_> {
        let mut locator = Locator::new(NodeId(id));
        locator.update(Holders::Table(Table::fixed([2, 3, 4].map(NodeId), PARTITIONS, 2)));
        Member::new(self, id, locator)
    }

    pub(super) fn lease(&self, group: GroupId, id: LeaseId) -> Option<Lease> {
        mvcc::lease(&*self.view(group), id).unwrap()
    }

    /// Applies an encoded command; in a partition, at the next revision unless it is an import.
    pub(super) fn apply(&self, group: GroupId, mut payload: Bytes) -> Outcome {
        if group != GroupId::META && !mvcc::is_import(&payload) {
            payload = self.stamped(&payload);
        }
        let outcome = self.execute(group, &payload);
        if group == GroupId::META && self.machine(group, |machine| machine.import().is_some()) {
            self.revision.set(self.machine(group, |machine| machine.state().revision));
        }
        outcome
    }
}

impl Member<'_> {
    /// Fails if this member is the one that loses its replicas. Only member 3 holds the partitions afterwards.
    fn use_replicas(&self, groups: &[GroupId]) -> Result<(), Error> {
        self.assert_holds(groups);
        let is_due =
            |(id, _): &mut (u64, Error)| *id == self.id.0 && groups.iter().any(|group| *group != GroupId::META);
        let Some((_, error)) = self.cluster.leaving.borrow_mut().take_if(is_due) else { return Ok(()) };
        let table = Table::fixed([NodeId(3)], PARTITIONS, 1);
        self.locator.borrow_mut().update(Holders::Table(table));
        Err(error)
    }

    fn serve(&self, call: &Call) -> Result<Bytes, HolderError> {
        let result = match call.service {
            Service::Write => serve_write(self, &call.partitions, call.body.clone()).now_or_never(),
            Service::Procedure => serve_query(self, &call.partitions, call.body.clone()).now_or_never(),
            other => panic!("a procedure calls the service {other:?}"),
        };
        result.expect("the host never blocks").map_err(|error| match error {
            Error::Procedure(Failure::Rejected(reject)) => HolderError::Rejected(reject),
            _ if self.locator.borrow().has_lost_any(&call.partitions) => HolderError::NotHere,
            Error::NotApplied if self.cluster.proposals_left.get() == 0 => HolderError::Overloaded,
            other => panic!("a holder fails with {other:?}"),
        })
    }
}

impl Scenario for Cluster {
    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        let result = self.member(to.0).serve(call);
        let is_lost = self.mute.borrow().contains(&to.0) || call.service == Service::Write && self.loses_writes.get();
        if is_lost { Err(CallFailure::Lost) } else { Ok(Reply { leaders: Vec::new(), result }) }
    }

    fn barrier(member: &Member<'_>, partitions: &[GroupId], _: Option<&[txn::Span]>) -> Result<Revision, Error> {
        member.use_replicas(partitions)?;
        if !member.cluster.has_leader.get() {
            return Err(Error::NotApplied);
        }
        Ok(member.cluster.revision.get())
    }
}

impl WriteHost for Member<'_> {
    fn auth(&self) -> Arc<Auth> {
        self.cluster.machine(GroupId::META, |machine| Arc::clone(machine.auth()))
    }

    fn is_importing(&self) -> bool {
        self.cluster.machine(GroupId::META, |machine| machine.import().is_some())
    }

    fn needs_exact_revision(&self) -> bool {
        false
    }

    fn admit(&self, group: GroupId, command: &Command, _: &Bytes) -> Result<(), Error> {
        self.admit_bytes(&[group], command.space_bytes())
    }

    fn admit_bytes(&self, _: &[GroupId], space_bytes: u64) -> Result<(), Error> {
        self.cluster.checked.borrow_mut().push(self.id.0);
        let is_refused = space_bytes > 0 && self.cluster.full.get() == Some(self.id.0);
        if is_refused { Err(Failure::Rejected(Reject::NoSpace).into()) } else { Ok(()) }
    }

    fn leaders_check_space(&self) -> bool {
        self.cluster.leaders_check_space.get()
    }

    fn admit_remote(&self, _: &Bytes) -> Result<(), Error> {
        Ok(())
    }

    async fn propose(&self, group: GroupId, payload: Bytes) -> Result<Outcome, Error> {
        self.use_replicas(&[group])?;
        self.cluster.proposals_left.set(self.cluster.proposals_left.get().checked_sub(1).ok_or(Error::NotApplied)?);
        Ok(self.cluster.apply(group, split_authorized(&payload).1))
    }

    /// Commits, without storing keys, if each partition has the lease copies that its part needs.
    async fn transact(&self, _: &Command, parts: BTreeMap<GroupId, TxnPart>) -> Result<Decision, Error> {
        for (partition, part) in parts {
            if self.cluster.declines.get() && Authorization::split(&part.operations).0.unwrap().unchecked_bytes() > 0 {
                return Ok(Decision { committed_at: None, evaluations: vec![Evaluation::no_space().encode()] });
            }
            for need in Part::decode(split_authorized(&part.operations).1).unwrap().needs() {
                if let Need::Attached(_, id) = need
                    && self.cluster.lease(partition, id).is_none_or(|copy| copy.is_sealed)
                {
                    return Ok(Decision { committed_at: None, evaluations: vec![LEASE_NOT_FOUND.into()] });
                }
            }
        }
        self.cluster.committed.set(self.cluster.committed.get() + 1);
        Ok(Decision { committed_at: Some(Revision(100)), evaluations: vec![Evaluation::default().encode()] })
    }

    async fn lease(&self, id: LeaseId, request: LeaseRequestKind) -> Result<bool, Error> {
        let cluster = self.cluster;
        let Some((partition, _)) = request.wanted_copy() else { return Ok(false) };
        self.assert_holds(&[partition]);
        let Some(Lease { instance, .. }) = cluster.lease(GroupId::META, id) else { return Ok(false) };
        let note = LeaseStep::Note(vec![(LeaseInstance { id, instance }, partition)]);
        cluster.apply(GroupId::META, Command::LeaseStep(note).encode());
        if cluster.loses_copies.get() && matches!(request, LeaseRequestKind::SubmitCopy { .. }) {
            return Ok(true);
        }
        let instance = cluster.lease(GroupId::META, id).unwrap().highest_number();
        cluster.apply(partition, Command::LeaseStep(LeaseStep::Copy(vec![LeaseInstance { id, instance }])).encode());
        Ok(true)
    }
}

/// The reader of a member at which every read fails.
pub(super) struct Unreadable;

impl super::ResponseReader for Unreadable {
    async fn read(&self, _: mvcc::Txn) -> Result<mvcc::TxnResult, super::Unread> {
        Err(super::Unread::Failed)
    }
}
