//! Writes in a partitioned cluster, which may take several steps, and the addition of placement rules.
//!
//! - A compaction raises the floor of every partition.
//! - A transaction or a range delete whose keys are in several partitions is atomic, at one revision. Each partition
//!   gets its part, and the results are merged ([`mvcc::cross_partition`]).
//! - Cluster-wide commands are decided in group 0, whose store does not know the current revision.
//! - A lease is stored in group 0. A partition needs a copy before it accepts a key of the lease, and the lease ends
//!   only when all partitions have deleted its keys (`node::lease`).
//! - A rule applies to a prefix without keys. Once a partition has applied it, the partition accepts no write below the
//!   prefix from a member that does not know the rule's fate. When all partitions have applied it and there is still no
//!   key, it takes effect. Any member that finds an undecided rule can decide it.
//!
//! Invariant: a key is never stored in a partition other than the one it is routed to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, Index, LeaseId, Revision};
use bytes::Bytes;
use mvcc::cross_partition::{Evaluation, Part, answer, split};
use mvcc::{
    AddedRules, Command, CompactResult, LeaseInstance, LeaseRevoke, LeaseStep, OutcomeResult, RangeRequest, Reject,
    RuleStep, Span,
};
use node::consistency::Ack;
use node::revision_oracle::authorized_at;
use node::routing::{LeaseCopies, Route, Routing};
use node::{LeaseAsk, Transact, TxnPart, Uncertainty, routing};
use placement::{Reach, Rule};
use txn::CommitProtocol;

use super::write_authorizer::Authorized;
use super::write_limits::WriteLimits;
use super::{BlockingReads, Context, NodeClient, OnLearner, Shared, Views};
use crate::config::Config;
use crate::errors::{self, Error};
use crate::metrics::Metrics;
use crate::state::MemberState;
use crate::store::{ReadView, Stores};

/// Attempts of a write that a partition rejects for a missing lease, if one of the write's leases does not exist.
const TRIES: usize = 3;
/// Attempts of such a write if all its leases exist: revocations may seal them repeatedly.
const TRIES_MAX: usize = 16;
/// How long a write leaves a sealed lease alone. Without it, a stream of writes could keep a lease from being revoked.
const SEAL_PAUSE: Duration = Duration::from_millis(100);
/// How often a write checks whether a rule is decided.
const RULE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After `RULE_POLLS` checks a write decides the rule itself; after `RULE_POLLS_MAX` it fails.
const RULE_POLLS: u32 = 50;
const RULE_POLLS_MAX: u32 = 250;

/// Runs the multi-step procedures of a partitioned cluster.
pub(crate) struct Partitioned {
    write_limits: WriteLimits,
    commit_protocol: CommitProtocol,
    node: Arc<NodeClient>,
    views: Arc<Views>,
    blocking: Arc<BlockingReads>,
    stores: Arc<Stores>,
    metrics: Arc<Metrics>,
}

impl Partitioned {
    pub(super) fn new(
        config: &Config,
        state: &MemberState,
        shared: &Shared,
        node: &Arc<NodeClient>,
        views: &Arc<Views>,
    ) -> Self {
        Self {
            write_limits: WriteLimits::new(config, state),
            commit_protocol: config.commit_protocol,
            node: Arc::clone(node),
            views: Arc::clone(views),
            blocking: Arc::clone(&shared.blocking),
            stores: Arc::clone(&state.stores),
            metrics: Arc::clone(&state.metrics),
        }
    }

    /// Writes a validated and authorized command, starting with `routing`.
    pub(super) async fn write(
        &self,
        context: &Context,
        authorized: &Authorized,
        command: &Command,
        mut routing: Arc<Routing>,
    ) -> Result<(Revision, OutcomeResult), Error> {
        let mut polls = 0;
        loop {
            match self.write_routed(context, authorized, command, &routing).await {
                // The write was certainly not applied, so a retry is safe.
                Err(Error::Rejected(Reject::Moved)) => self.learn_rule(&routing, &mut polls).await?,
                result => return result,
            }
            routing = self.stores.routing();
        }
    }

    /// Adds a rule for a prefix that holds no key.
    pub(crate) async fn add_rule(&self, rule: &Rule) -> Result<(), Error> {
        let stores = &self.stores;
        let invalid = |error: &dyn std::fmt::Display| Error::invalid(format!("sinew: {error}"));
        // First decide any rule that another request has proposed.
        self.node.read_point(OnLearner::Reject).await?;
        self.complete_rule().await?;
        let routing = stores.routing();
        if routing.map().rules().any(|known| known == rule) {
            return Ok(());
        }
        routing.map().with_added([rule.clone()]).map_err(|error| invalid(&error))?;
        let prefix = Bytes::copy_from_slice(rule.prefix());
        let keys = self.keys_below(&prefix).await?.1;
        if keys > 0 {
            return Err(in_use(rule, keys));
        }
        let (number, text) = (routing.known() + 1, Bytes::from(rule.to_string()));
        let step = RuleStep::Add { number, prefix, text: text.clone() };
        self.node.propose_partitioned(GroupId::META, Command::Rule(step).encode()).await?;
        self.complete_rule().await?;
        let added = self.added_rules()?;
        match usize::try_from(number - 1).ok().and_then(|at| added.all().get(at)) {
            Some(added) if added.text == text && matches!(added.fate, mvcc::RuleFate::InForce(_)) => Ok(()),
            Some(added) if added.text == text => Err(in_use(rule, 1)),
            _ => Err(Error::conflict("sinew: another rule was added at the same time: try again")),
        }
    }

    /// Proposes a command in its partition, in group 0 or in all partitions.
    async fn write_routed(
        &self,
        context: &Context,
        authorized: &Authorized,
        command: &Command,
        routing: &Routing,
    ) -> Result<(Revision, OutcomeResult), Error> {
        let route = routing::of_command(routing, command);
        // Users are stored in group 0, so no other group can check an identity.
        let payload = match authorized.identity.as_ref().filter(|_| route == Route::Group(GroupId::META)) {
            Some(identity) => command.encode_by(Some(identity)),
            None => command.encode_routed(routing.known()),
        };
        self.write_limits.check(command, payload.len())?;
        match route {
            Route::EveryPartition => self.compact_all(command, &payload).await,
            Route::CrossPartition => {
                let protocol = context.commit_protocol.unwrap_or(self.commit_protocol);
                self.transact(command, routing, authorized.at, protocol).await
            }
            Route::Group(GroupId::META) => {
                let any = routing.map().partitions_of(b"", b"");
                let (now, decided) = match command {
                    // Read the revision afterwards, so that it covers the deletion of the lease's keys.
                    Command::LeaseRevoke(LeaseRevoke { id })
                    | Command::LeaseStep(LeaseStep::Revoke(LeaseInstance { id, .. })) => {
                        let decided = self.revoke_everywhere(*id, payload).await?;
                        let now = self.read_barrier(any).await;
                        if now.is_err() && context.ack == Ack::All {
                            // Without that revision the other members cannot be asked.
                            return Err(Error::from(Uncertainty::Timeout));
                        }
                        (now, Ok(decided))
                    }
                    _ => tokio::join!(self.read_barrier(any), self.node.propose_partitioned(GroupId::META, payload)),
                };
                let now = now.unwrap_or_else(|_| self.stores.complete_to());
                decided.map(|(_, result)| (now, result))
            }
            Route::Group(partition) => {
                self.write_under_leases(partition, command, authorized_at(authorized.at, &payload)).await
            }
        }
    }

    /// Revokes a lease, and waits until its keys are gone. "Not found" implies that too, so it waits as well.
    async fn revoke_everywhere(&self, lease: LeaseId, payload: Bytes) -> Result<(Revision, OutcomeResult), Error> {
        let decided = self.node.propose_partitioned(GroupId::META, payload).await;
        if matches!(decided, Ok(_) | Err(Error::Rejected(Reject::LeaseNotFound))) {
            let ended = self.node.lease_step(lease, LeaseAsk::WaitUntilEnded).await;
            ended.map_err(|_| Error::from(Uncertainty::Timeout))?;
        }
        decided
    }

    /// Raises the floor of every partition. If that is cut short, the next compaction completes it.
    async fn compact_all(&self, command: &Command, payload: &Bytes) -> Result<(Revision, OutcomeResult), Error> {
        let Command::Compact(mvcc::Compact { revision: floor }) = command else {
            return Err(Error::internal("only compactions concern all partitions"));
        };
        let rejected = |reject: Reject| Err(self.metrics.refusals.rejected(reject));
        let now = self.read_barrier(Reach::All).await?;
        if *floor > now {
            return rejected(Reject::FutureRevision);
        }
        if *floor <= self.stores.state()?.compacted {
            return rejected(Reject::Compacted);
        }
        let mut compactions = tokio::task::JoinSet::new();
        for group in self.stores.groups(Reach::All) {
            let (node, payload) = (Arc::clone(&self.node), payload.clone());
            compactions.spawn(async move { node.propose_partitioned(group, payload).await });
        }
        while let Some(done) = compactions.join_next().await {
            match done.map_err(|_| errors::stopped())? {
                // Another compaction was faster there.
                Err(Error::Rejected(Reject::Compacted)) => {}
                done => drop(done?),
            }
        }
        Ok((now, OutcomeResult::Compact(CompactResult { compacted: *floor })))
    }

    /// Writes to a partition, after copying to it the command's leases that it lacks.
    async fn write_under_leases(
        &self,
        partition: GroupId,
        command: &Command,
        payload: Bytes,
    ) -> Result<(Revision, OutcomeResult), Error> {
        let copies = LeaseCopies::of([(partition, command.needs())]);
        if copies.0.is_empty() {
            return self.node.propose_partitioned(partition, payload).await;
        }
        self.copy_missing_leases(&copies).await?;
        for attempt in 1.. {
            match self.node.propose_partitioned(partition, payload.clone()).await {
                // Certainly not applied: this member knew the lease, and the partition has ended or sealed it since.
                Err(Error::Rejected(Reject::LeaseNotFound)) => {}
                decided => return decided,
            }
            if !self.copy_leases_again(&copies, attempt).await? {
                break;
            }
        }
        self.node.propose_partitioned(partition, payload).await
    }

    /// Makes the copies that this member does not have. If a lease does not exist, the partition says whether that
    /// matters: another branch may run.
    async fn copy_missing_leases(&self, copies: &LeaseCopies) -> Result<(), Error> {
        for (_, partition) in &copies.0 {
            self.stores.of(*partition)?;
        }
        let missing = copies.missing(|group| self.stores.of(group).expect("checked above").view());
        for (lease, partition) in missing? {
            self.use_lease(lease, partition, 0).await?;
        }
        Ok(())
    }

    /// Makes all copies after a partition has rejected an attempt for its lease. Returns false if the next attempt is
    /// the last.
    async fn copy_leases_again(&self, copies: &LeaseCopies, attempt: usize) -> Result<bool, Error> {
        if attempt >= TRIES_MAX {
            return Err(errors::overloaded());
        }
        self.node.catch_up_with(copies.0.iter().map(|(_, partition)| *partition).collect()).await?;
        let mut sealed_numbers = Vec::new();
        for (lease, partition) in &copies.0 {
            let copy = mvcc::lease(&*self.stores.of(*partition)?.view(), *lease)?;
            sealed_numbers.push(copy.filter(|copy| copy.is_sealed).map(|copy| copy.instance));
        }
        if sealed_numbers.iter().any(Option::is_some) {
            tokio::time::sleep(SEAL_PAUSE).await;
        }
        let mut existing = 0;
        for ((lease, partition), sealed) in copies.0.iter().zip(sealed_numbers) {
            existing += usize::from(self.use_lease(*lease, *partition, sealed.unwrap_or(0)).await?);
        }
        Ok(existing > 0 && (existing == copies.0.len() || attempt + 1 < TRIES))
    }

    /// Copies a lease to a partition, under a number above `newer_than`; false if there is no such lease.
    async fn use_lease(&self, lease: LeaseId, partition: GroupId, newer_than: u64) -> Result<bool, Error> {
        self.node.lease_step(lease, LeaseAsk::EnsureCopy { partition, newer_than }).await
    }

    /// Executes a command whose keys are in several partitions.
    async fn transact(
        &self,
        command: &Command,
        routing: &Routing,
        authorized: Index,
        protocol: CommitProtocol,
    ) -> Result<(Revision, OutcomeResult), Error> {
        let groups_of = |span: &Span, revision| self.stores.groups(routing.reach_of(span, revision));
        let parts = split(command, &groups_of).into_iter();
        let parts: BTreeMap<_, _> = parts.map(|(group, part)| (group, part.routed(routing.known()))).collect();
        let copies = LeaseCopies::of(parts.iter().map(|(group, part)| (*group, part.needs())));
        self.copy_missing_leases(&copies).await?;
        for attempt in 1.. {
            match self.transact_once(command, &parts, authorized, protocol).await? {
                // A partition has ended or sealed a lease, or this member does not know of a new one.
                Err(Reject::LeaseNotFound) => {}
                done => return done.map_err(|reject| self.metrics.refusals.rejected(reject)),
            }
            if !self.copy_leases_again(&copies, attempt).await? {
                break;
            }
        }
        let done = self.transact_once(command, &parts, authorized, protocol).await?;
        done.map_err(|reject| self.metrics.refusals.rejected(reject))
    }

    async fn transact_once(
        &self,
        command: &Command,
        parts: &BTreeMap<GroupId, Part>,
        authorized: Index,
        protocol: CommitProtocol,
    ) -> Result<Result<(Revision, OutcomeResult), Reject>, Error> {
        let sent = |part: &Part| TxnPart {
            footprint: part.footprint(),
            operations: authorized_at(authorized, &part.encode()),
        };
        let parts = parts.iter().map(|(group, part)| (*group, sent(part))).collect();
        let transacted = self.node.transact(Transact { protocol, parts }).await?;
        let revision = transacted.revision.unwrap_or_default();
        let evaluations: Result<Vec<_>, _> = transacted.evaluations.into_iter().map(Evaluation::decode).collect();
        let evaluations =
            evaluations.map_err(|error| Error::internal(format!("partitions found nonsense: {error}")))?;
        match answer(command, &evaluations, revision)?.result {
            OutcomeResult::Rejected(reject) => Ok(Err(reject)),
            OutcomeResult::AnswerTooLarge => Err(Error::ResponseDropped(revision)),
            result => Ok(Ok((revision, result))),
        }
    }

    /// A partition knows a rule that `routing` lacks, and has refused a write. Waits until a retry may succeed.
    async fn learn_rule(&self, routing: &Routing, polls: &mut u32) -> Result<(), Error> {
        self.node.read_point(OnLearner::Reject).await?;
        *polls += 1;
        if self.stores.routing().known() == routing.known() {
            match *polls {
                RULE_POLLS_MAX => return Err(Reject::Moved.into()),
                RULE_POLLS => self.complete_rule().await?,
                _ => tokio::time::sleep(RULE_POLL_INTERVAL).await,
            }
        }
        Ok(())
    }

    /// Decides a rule that is proposed.
    async fn complete_rule(&self) -> Result<(), Error> {
        let added = self.added_rules()?;
        let Some(rule) = added.proposed() else { return Ok(()) };
        let (number, prefix) = (added.count(), rule.prefix.clone());
        let step = RuleStep::Add { number, prefix: prefix.clone(), text: rule.text.clone() };
        let payload = Command::Rule(step).encode();
        for group in self.stores.groups(Reach::All) {
            self.node.propose_partitioned(group, payload.clone()).await?;
        }
        // No other write below the prefix begins any more. A transaction that had begun may still get a revision above
        // this one, but it is over when the partitions have settled.
        self.views.latest().await?;
        // The keys below the prefix cannot change any more.
        let (revision, keys) = self.keys_below(&prefix).await?;
        let step = RuleStep::Decide { number, since: (keys == 0).then_some(revision) };
        self.node.propose_partitioned(GroupId::META, Command::Rule(step).encode()).await?;
        // Wait until this member has applied the decision.
        self.node.read_point(OnLearner::Reject).await
    }

    fn added_rules(&self) -> Result<AddedRules, Error> {
        Ok(AddedRules::load(&*self.stores.cluster())?)
    }

    /// The present revision, and how many keys begin with a prefix then.
    async fn keys_below(&self, prefix: &Bytes) -> Result<(Revision, i64), Error> {
        let (read_view, revision) = match self.views.latest().await? {
            ReadView::At(view, reach, revision) => (ReadView::At(view, reach, revision), revision),
            ReadView::Meta => return Err(Error::precondition("sinew: the cluster has one partition")),
        };
        // A single zero byte is the first key there can be.
        let key = if prefix.is_empty() { Bytes::from_static(b"\0") } else { prefix.clone() };
        let range_end = mvcc::end_of_prefix(prefix);
        let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        let counted = self.blocking.read(read_view, move |view| mvcc::range(view, &request)).await?;
        Ok((revision, counted?.result.count))
    }

    async fn read_barrier(&self, reach: Reach) -> Result<Revision, Error> {
        self.node.read_barrier(self.stores.groups(reach), OnLearner::Reject).await
    }
}

fn in_use(rule: &Rule, keys: i64) -> Error {
    let prefix = rule.prefix().escape_ascii();
    let what = if keys == 1 { "a key begins".to_owned() } else { format!("{keys} keys begin") };
    let what = if rule.prefix().is_empty() { "there are keys".to_owned() } else { format!("{what} with \"{prefix}\"") };
    Error::precondition(format!(
        "sinew: {what}, and {rule} would move keys: add rules for prefixes that hold no key, or start a \
         new cluster from a snapshot"
    ))
}
