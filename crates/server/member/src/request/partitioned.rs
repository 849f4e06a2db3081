//! Runs the multi-step requests of a partitioned cluster. The logic is in [`procedures::procedure`], which the
//! simulator runs too; this file only connects it to the node, the permissions and the quota.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{Ack, GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{Auth, Command, Identity, Need, Outcome};
use node::{LeaseRequestKind, Transact, TxnPart};
use placement::Rule;
use procedures::host::retry_moved;
use procedures::procedure::{self, AttachedKeys, Decision, RuleRefusal, WriteHost};

use super::{Context, LocalMember, OnLearner, ServerHost};
use crate::errors::Error;
use crate::memory::response_bytes_max;

/// Runs the multi-step requests of a partitioned cluster.
pub struct Partitioned {
    pub(super) member: Arc<LocalMember>,
}

impl Partitioned {
    /// See [`procedure::authorize_leases`].
    pub(super) async fn authorize_leases(&self, identity: &Identity, needs: &[Need]) -> Result<(), Error> {
        procedure::authorize_leases(&self.host(), identity, needs).await
    }

    /// See [`procedure::attached_keys`].
    pub(super) async fn attached_keys(&self, lease: LeaseId) -> Result<(Revision, AttachedKeys), Error> {
        procedure::attached_keys(&self.host(), lease, response_bytes_max()).await
    }

    /// Adds a rule for a prefix that holds no key.
    pub async fn add_rule(&self, rule: &Rule) -> Result<(), Error> {
        let host = self.host();
        retry_moved(&host, || procedure::add_rule(&host, rule)).await?.map_err(|refusal| match refusal {
            RuleRefusal::Invalid(error) => Error::invalid(format!("sinew: {error}")),
            RuleRefusal::PrefixInUse(keys) => prefix_in_use(rule, keys),
            RuleRefusal::Concurrent => Error::conflict("sinew: another rule was added concurrently: retry"),
        })
    }

    /// Decides a rule whose addition was interrupted, if there is one.
    pub async fn decide_proposed_rule(&self) -> Result<(), Error> {
        let host = self.host();
        retry_moved(&host, || procedure::decide_proposed_rule(&host)).await
    }

    /// A host with the options of a request.
    pub(super) fn host_for(&self, context: &Context) -> ServerHost<'_> {
        ServerHost { commit_protocol: context.commit_protocol, ack: context.ack, ..self.host() }
    }

    /// A host with the default options.
    pub(super) fn host(&self) -> ServerHost<'_> {
        self.member.host(OnLearner::Reject)
    }
}

impl WriteHost for ServerHost<'_> {
    fn auth(&self) -> Arc<Auth> {
        self.member.state.access.state.get().1
    }

    fn is_importing(&self) -> bool {
        self.member.state.stores.is_importing()
    }

    fn needs_exact_revision(&self) -> bool {
        self.ack == Ack::All
    }

    fn admit(&self, group: GroupId, command: &Command, payload: &Bytes) -> Result<(), Error> {
        self.member.write_limits.check(group, command, payload.len())
    }

    fn admit_bytes(&self, partitions: &[GroupId], space_bytes: u64) -> Result<(), Error> {
        self.member.state.damage.check_writable(partitions)?;
        self.member.write_limits.check_quota(partitions, space_bytes)
    }

    fn leaders_check_space(&self) -> bool {
        !self.member.state.quota.is_out_of_space()
    }

    fn admit_remote(&self, payload: &Bytes) -> Result<(), Error> {
        self.member.write_limits.check_remote(payload.len())
    }

    fn propose(&self, group: GroupId, payload: Bytes) -> impl Future<Output = Result<Outcome, Error>> {
        self.member.node.propose_partitioned(group, payload)
    }

    fn transact(
        &self,
        command: &Command,
        parts: BTreeMap<GroupId, TxnPart>,
    ) -> impl Future<Output = Result<Decision, Error>> {
        let protocol = self.commit_protocol.unwrap_or(self.member.state.config.commit_protocol);
        let fails_early = mvcc::cross_partition::fails_early(command);
        self.member.node.transact(Transact { protocol, fails_early, parts })
    }

    fn lease(&self, lease: LeaseId, request: LeaseRequestKind) -> impl Future<Output = Result<bool, Error>> {
        self.member.node.lease_step(lease, request)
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
