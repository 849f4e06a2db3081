//! The path of a write: validate, throttle, authorize, admit, route, propose, wait.
//!
//! Invariant: a write is proposed again only after an error that proves it was not applied. It is proposed in the
//! layout for which it was authorized, because with one partition only the state machine checks the keys of leases.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Ack, GroupId, Revision};
use futures_util::future::BoxFuture;
use mvcc::{AuthChange, Command, Outcome, OutcomeResult, Reject};
use node::member::wait_for_move;
use node::routing::{Layout, MoveWait};

use super::context::Sender;
use super::throttle::Throttle;
use super::write_authorizer::{Authorized, WriteAuthorizer};
use super::write_limits::WriteLimits;
use super::{Acks, Authorizer, Context, NodeClient, OnLearner, Partitioned, Reader, accesses, quota_check};
use crate::errors::{self, Error};
use crate::metrics::refusals::Reason;
use crate::shared::hot_prefixes::ThreadHeat;
use crate::state::MemberState;

/// How long a write is retried because users or roles changed while it was in flight.
const REAUTHORIZE_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves writes.
pub struct Writer {
    pub(super) state: Arc<MemberState>,
    pub(super) throttle: Arc<Throttle>,
    pub(super) reader: Arc<Reader>,
    pub(super) write_limits: WriteLimits,
    pub(super) write_authorizer: WriteAuthorizer,
    pub(super) node: Arc<NodeClient>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) acks: Arc<Acks>,
    pub(super) partitioned: Arc<Partitioned>,
    pub(super) heat: Arc<ThreadHeat>,
}

impl Writer {
    /// Replicates a command, and waits until it is applied.
    pub async fn write(&self, context: &Context, command: &Command) -> Result<(Revision, OutcomeResult), Error> {
        command.validate(&self.state.config.limits()).map_err(|reject| self.state.metrics.refusals.rejected(reject))?;
        self.write_validated(context, command).await
    }

    /// Throttles, authorizes, proposes and audits a validated command.
    pub(super) fn write_validated<'a>(
        &'a self,
        context: &'a Context,
        command: &'a Command,
    ) -> BoxFuture<'a, Result<(Revision, OutcomeResult), Error>> {
        Box::pin(async move {
            let turn = self.throttle.admit_write(context, command).await?;
            let writing = pin!(self.authorize_and_propose(context, command));
            match turn {
                Some(turn) => turn.hold_briefly(writing).await,
                None => writing.await,
            }
        })
    }

    async fn authorize_and_propose(
        &self,
        context: &Context,
        command: &Command,
    ) -> Result<(Revision, OutcomeResult), Error> {
        let (mut deadline, mut wait) = (None::<Instant>, MoveWait::default());
        let result = loop {
            let layout = self.state.stores.routing.layout();
            let authorized = self.write_authorizer.authorize(context, command, &layout, deadline.is_some()).await;
            let proposed = match authorized {
                Ok(authorized) => self.propose(context, &authorized, authorized.command(command), &layout).await,
                Err(Error::Rejected(Reject::Moved)) => Ok(None),
                Err(error) => break Err(error),
            };
            let Some(result) = proposed.transpose() else {
                match Box::pin(wait_for_move(&self.partitioned.host(), layout.epoch(), &mut wait)).await {
                    Ok(()) => continue,
                    Err(error) => break Err(error),
                }
            };
            // With a stale auth revision nothing was applied, and the client may still have the permission.
            let is_stale = matches!(result, Err(Error::Rejected(Reject::OldAuthRevision)));
            if !is_stale || Instant::now() >= *deadline.get_or_insert_with(|| Instant::now() + REAUTHORIZE_TIMEOUT) {
                break result;
            }
            if let Err(error) = self.node.read_point(OnLearner::Reject).await {
                break Err(error);
            }
        };
        self.authorizer.audit_write(context, command, result.as_ref().err());
        result
    }

    /// Admits, routes and proposes an authorized command, and waits for the acknowledgements that the client chose.
    /// Returns `None` if a split has sealed group 0. [`Partitioned::write`] waits for splits itself.
    async fn propose(
        &self,
        context: &Context,
        authorized: &Authorized,
        command: &Command,
        layout: &Layout,
    ) -> Result<Option<(Revision, OutcomeResult)>, Error> {
        if self.state.quota.is_corrupt() && !is_repair(command) {
            return Err(self.state.metrics.refusals.counted(Reason::Corrupt, errors::corrupt()));
        }
        if self.state.limits.has_exceeded_quota() && !matches!(context.sender, Sender::Member) {
            Box::pin(quota_check::check(&self.reader, command)).await?;
        }
        accesses::of_command(command, &mut |access| access.count(&self.heat));
        // A learner rejects the proposal below.
        let waits_for_all = context.ack == Ack::All && !self.state.node_status.is_learner();
        if waits_for_all {
            Box::pin(self.acks.require_all_members()).await?;
        }
        let Outcome { revision, result } = match layout {
            Layout::Single => {
                // The state machine checks the permissions of this identity again.
                let payload = command.encode_by(authorized.identity.as_ref());
                self.write_limits.check(GroupId::META, command, payload.len())?;
                match self.node.propose(GroupId::META, payload).await? {
                    outcome if self.state.stores.routing.epoch() == 0 => outcome,
                    outcome => Box::pin(self.partitioned.cover_switch(context, command, outcome)).await?,
                }
            }
            Layout::Partitioned(_) => self.partitioned.write(context, authorized, command).await?,
        };
        match result {
            // It is not counted as a refusal, because the write is proposed again.
            OutcomeResult::Rejected(Reject::Moved) => return Ok(None),
            OutcomeResult::Rejected(reject) => return Err(self.state.metrics.refusals.rejected(reject)),
            OutcomeResult::ResponseTooLarge => return Err(Error::ResponseDropped(revision)),
            _ => {}
        }
        if waits_for_all && !executed_nothing(command, &result) {
            Box::pin(self.acks.wait_for_all_members(revision)).await?;
        }
        Ok(Some((revision, result)))
    }
}

/// Whether a transaction has failed its compares and has no other branch, like a write whose fence does not hold. The
/// client must learn that, and no member has anything to confirm.
fn executed_nothing(command: &Command, result: &OutcomeResult) -> bool {
    let (Command::Txn(txn), OutcomeResult::Txn(done)) = (command, result) else { return false };
    !done.succeeded && txn.failure.is_empty()
}

/// Whether a command is needed to repair a corrupt cluster: to replace members and to clear alarms. For that root must
/// authenticate, which may need a new token secret. The alarm itself is an event.
const fn is_repair(command: &Command) -> bool {
    matches!(
        command,
        Command::Alarm(_)
            | Command::Member(_)
            | Command::Topology(_)
            | Command::Journal(_)
            | Command::Auth(AuthChange::Secret(_))
    )
}
