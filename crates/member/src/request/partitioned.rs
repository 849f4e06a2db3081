//! Runs the multi-step requests of a partitioned cluster. The logic is in [`node::procedure`], which the simulator runs
//! too; this file only connects it to the node, the stores and the clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::limits::RESPONSE_BYTES_MAX;
use base::{Ack, Fault, GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Auth, Command, Identity, Lease, Need, Outcome, View};
use node::procedure::{self, AttachedKeys, Decision, Host, RuleRefusal};
use node::routing::Routing;
use node::{LeaseRequestKind, Transact, TxnPart};
use placement::Rule;
use txn::CommitProtocol;

use super::write_authorizer::Authorized;
use super::write_limits::WriteLimits;
use super::{BlockingReads, Context, NodeClient, OnLearner, Remote, moved, retry_moved};
use crate::errors::Error;
use crate::state::MemberState;

/// Runs the multi-step requests of a partitioned cluster.
pub struct Partitioned {
    pub(super) state: Arc<MemberState>,
    pub(super) write_limits: WriteLimits,
    pub(super) node: Arc<NodeClient>,
    pub(super) remote: Arc<Remote>,
    pub(super) blocking: Arc<BlockingReads>,
}

impl Partitioned {
    /// Executes a validated and authorized command.
    pub(super) async fn write(
        &self,
        context: &Context,
        authorized: &Authorized,
        command: &Command,
    ) -> Result<Outcome, Error> {
        procedure::write(&self.host_for(context), command, authorized.identity.as_ref(), &authorized.authorization)
            .await
    }

    /// See [`procedure::cover_switch`].
    pub(super) async fn cover_switch(
        &self,
        context: &Context,
        command: &Command,
        outcome: Outcome,
    ) -> Result<Outcome, Error> {
        procedure::cover_switch(&self.host_for(context), command, outcome).await
    }

    /// Executes a write that another member has validated, authorized and routed. Returns the encoded outcome.
    pub(super) async fn serve_write(&self, partitions: &[GroupId], body: Bytes) -> Result<Bytes, Error> {
        procedure::serve_write(&self.host(), partitions, body).await
    }

    /// Executes a repeatable step of another member's procedure. Returns the encoded response.
    pub(super) async fn serve_query(&self, partitions: &[GroupId], body: Bytes) -> Result<Bytes, Error> {
        procedure::serve_query(&self.host(), partitions, body).await
    }

    /// See [`procedure::authorize_leases`].
    pub(super) async fn authorize_leases(&self, identity: &Identity, needs: &[Need]) -> Result<(), Error> {
        procedure::authorize_leases(&self.host(), identity, needs).await
    }

    /// See [`procedure::seal`].
    pub(super) async fn seal(&self, lease: &Lease) -> Result<(), Error> {
        procedure::seal(&self.host(), lease).await
    }

    /// See [`procedure::attached_keys`].
    pub(super) async fn attached_keys(&self, lease: LeaseId) -> Result<(Revision, AttachedKeys), Error> {
        procedure::attached_keys(&self.host(), lease, RESPONSE_BYTES_MAX).await
    }

    /// Adds a rule for a prefix that holds no key.
    pub async fn add_rule(&self, rule: &Rule) -> Result<(), Error> {
        let host = self.host();
        retry_moved(&self.state.stores, || procedure::add_rule(&host, rule)).await?.map_err(|refusal| match refusal {
            RuleRefusal::Invalid(error) => Error::invalid(format!("sinew: {error}")),
            RuleRefusal::PrefixInUse(keys) => prefix_in_use(rule, keys),
            RuleRefusal::Concurrent => Error::conflict("sinew: another rule was added concurrently: retry"),
        })
    }

    /// Decides a rule whose addition was interrupted, if there is one.
    pub async fn decide_proposed_rule(&self) -> Result<(), Error> {
        let host = self.host();
        retry_moved(&self.state.stores, || procedure::decide_proposed_rule(&host)).await
    }

    fn host_for(&self, context: &Context) -> ServerHost<'_> {
        let commit_protocol = context.commit_protocol.unwrap_or(self.state.config.commit_protocol);
        ServerHost { member: self, commit_protocol, ack: context.ack }
    }

    /// A host with the default options.
    fn host(&self) -> ServerHost<'_> {
        ServerHost { member: self, commit_protocol: self.state.config.commit_protocol, ack: Ack::Majority }
    }
}

/// The host of one procedure, with the options of its request.
struct ServerHost<'a> {
    member: &'a Partitioned,
    commit_protocol: CommitProtocol,
    ack: Ack,
}

impl Host for ServerHost<'_> {
    type Error = Error;
    type Caller = Remote;

    fn routing(&self) -> Arc<Routing> {
        self.member.state.stores.routing.get()
    }

    fn auth(&self) -> Arc<Auth> {
        self.member.state.access.state.get().1
    }

    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Fault> {
        Ok(self.member.state.stores.view(group)?)
    }

    fn is_importing(&self) -> bool {
        self.member.state.stores.is_importing()
    }

    fn known_revision(&self) -> Revision {
        self.member.state.stores.freshness.newest()
    }

    fn needs_exact_revision(&self) -> bool {
        self.ack == Ack::All
    }

    fn admit(&self, group: GroupId, command: &Command, payload: &Bytes) -> Result<(), Error> {
        self.member.write_limits.check(group, command, payload.len())
    }

    fn admit_bytes(&self, partitions: &[GroupId], space_bytes: u64) -> Result<(), Error> {
        self.member.write_limits.check_quota(partitions, space_bytes)
    }

    fn caller(&self) -> Option<&Remote> {
        self.member.state.locator.is_enabled().then_some(&*self.member.remote)
    }

    fn admit_remote(&self, payload: &Bytes) -> Result<(), Error> {
        self.member.write_limits.check_remote(payload.len())
    }

    fn acknowledge(&self, partition: GroupId, revision: Revision) {
        self.member.state.stores.freshness.acknowledged(&[partition], revision);
    }

    fn propose(&self, group: GroupId, payload: Bytes) -> impl Future<Output = Result<Outcome, Error>> {
        self.member.node.propose_partitioned(group, payload)
    }

    fn transact(
        &self,
        _: &Command,
        parts: BTreeMap<GroupId, TxnPart>,
    ) -> impl Future<Output = Result<Decision, Error>> {
        self.member.node.transact(Transact { protocol: self.commit_protocol, parts })
    }

    fn catch_up(&self) -> impl Future<Output = Result<(), Error>> {
        self.member.node.read_point(OnLearner::Reject)
    }

    fn read_barrier(&self, partitions: Vec<GroupId>) -> impl Future<Output = Result<Revision, Error>> {
        self.member.node.read_barrier(partitions, OnLearner::Reject)
    }

    fn lease(&self, lease: LeaseId, request: LeaseRequestKind) -> impl Future<Output = Result<bool, Error>> {
        self.member.node.lease_step(lease, request)
    }

    async fn run_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Error> {
        self.member.blocking.run(read).await
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        tokio::time::sleep(duration)
    }

    fn wait_for_routing(&self, epoch: u32, timeout: Duration) -> impl Future<Output = ()> {
        moved::wait_for_routing(&self.member.state.stores, epoch, timeout)
    }
}

fn prefix_in_use(rule: &Rule, keys: i64) -> Error {
    let prefix = rule.prefix().escape_ascii();
    let what = if keys == 1 { "a key begins".to_owned() } else { format!("{keys} keys begin") };
    let what = if rule.prefix().is_empty() { "there are keys".to_owned() } else { format!("{what} with \"{prefix}\"") };
    Error::precondition(format!(
        "sinew: {what}, and {rule} would move keys: add rules for prefixes that hold no key, spread a \
         directory with `sinew partition split`, or start a new cluster from a snapshot"
    ))
}
