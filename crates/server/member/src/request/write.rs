//! The path of a write: validate, throttle, authorize, admit, route, propose, wait.
//!
//! [`authorize_and_write`] authorizes, routes and retries it, and the simulator runs that too. This file connects it to
//! the tokens, the limits, the metrics and the audit log.
//!
//! Invariant: a write is throttled and audited once, however often it is proposed.

use std::pin::pin;
use std::sync::Arc;

use base::{Ack, Consistency, GroupId, Index, Revision};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use mvcc::{AuthChange, Command, Identity, Need, Outcome, OutcomeResult, Reject, Txn, TxnResult};
use procedures::procedure::{ResponseReader, Unread, WriteContext, authorize_and_write};
use procedures::routing::Layout;
use tracing::debug;

use super::context::Sender;
use super::throttle::Throttle;
use super::write_limits::WriteLimits;
use super::{
    Acks, Authorizer, Context, NodeClient, OnLearner, Partitioned, Reader, accesses, delete_check, quota_check,
};
use crate::errors::{self, Denial, Error};
use crate::memory;
use crate::metrics::refusals::Reason;
use crate::shared::hot_prefixes::ThreadHeat;
use crate::state::MemberState;

/// Serves writes.
pub struct Writer {
    pub(super) state: Arc<MemberState>,
    pub(super) throttle: Arc<Throttle>,
    pub(super) reader: Arc<Reader>,
    pub(super) write_limits: WriteLimits,
    pub(super) node: Arc<NodeClient>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) acks: Arc<Acks>,
    pub(super) partitioned: Arc<Partitioned>,
    pub(super) heat: Arc<ThreadHeat>,
}

impl Writer {
    /// Replicates a command, and waits until it is applied.
    pub async fn write(&self, context: &Context, command: &Command) -> Result<(Revision, OutcomeResult), Error> {
        command
            .validate(&self.state.config.limits(context.is_large_txn))
            .map_err(|reject| self.state.metrics.refusals.rejected(reject))?;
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
            let writing = pin!(self.execute(context, command));
            let result = match turn {
                Some(turn) => turn.hold_briefly(writing).await,
                None => writing.await,
            };
            self.authorizer.audit_write(context, command, result.as_ref().err());
            result
        })
    }

    /// Executes a command, and waits for the acknowledgements that the client chose.
    async fn execute(&self, context: &Context, command: &Command) -> Result<(Revision, OutcomeResult), Error> {
        if !self.state.member_list.is_at_baseline() {
            Box::pin(self.wait_for_start(context)).await?;
        }
        let (host, write) = (self.partitioned.host_for(context), ServerWrite { writer: self, context });
        let Outcome { revision, result } = authorize_and_write(&host, &write, command).await?;
        match result {
            OutcomeResult::Rejected(Reject::TooMuchToDelete) if let Some(bytes_max) = memory::delete_bytes_max() => {
                return Err(Denial::DeleteTooLarge(bytes_max).into());
            }
            OutcomeResult::Rejected(Reject::Fenced) => {
                return Err(self.state.metrics.refusals.counted(Reason::Fenced, self.state.access.state.fence_error()));
            }
            OutcomeResult::Rejected(reject) => return Err(self.state.metrics.refusals.rejected(reject)),
            OutcomeResult::ResponseTooLarge => return Err(Error::ResponseDropped(revision)),
            _ => {}
        }
        if context.ack == Ack::All && !executed_nothing(command, &result) {
            Box::pin(self.acks.wait_for_all_members(revision)).await?;
        }
        Ok((revision, result))
    }

    /// Waits for the baseline version. A write that a holder proposes would bypass the node client, which does that.
    async fn wait_for_start(&self, context: &Context) -> Result<(), Error> {
        self.node.read_point(OnLearner::Reject).await?;
        // A member that has started without data learns only now whether its cluster was restored.
        if matches!(context.sender, Sender::Member) { Ok(()) } else { self.state.admit_after_restore().await }
    }
}

/// One write on this member.
struct ServerWrite<'a> {
    writer: &'a Writer,
    context: &'a Context,
}

impl ResponseReader for ServerWrite<'_> {
    async fn read(&self, txn: Txn) -> Result<TxnResult, Unread> {
        let context = Context { consistency: Some(Consistency::Snapshot), ..Context::MEMBER };
        let (_, result, permit) = self.writer.reader.txn(&context, txn).await.map_err(|error| {
            debug!(%error, "cannot read the response to a write");
            match error {
                Error::Denied(Denial::ResponseTooLarge) | Error::Rejected(Reject::TooMuchToRead) => Unread::TooLarge,
                _ => Unread::Failed,
            }
        })?;
        if let (Some(held), Some(permit)) = (&self.context.response_permit, permit) {
            held.take_from(&permit);
        }
        Ok(result)
    }
}

impl WriteContext<Error> for ServerWrite<'_> {
    fn is_from_member(&self) -> bool {
        matches!(self.context.sender, Sender::Member)
    }

    fn layout(&self) -> Layout {
        self.writer.state.stores.routing.layout()
    }

    fn applied(&self) -> Index {
        self.writer.state.access.state.applied()
    }

    fn is_fenced(&self) -> bool {
        self.writer.state.access.state.is_fenced()
    }

    fn is_auth_enabled(&self) -> bool {
        self.writer.state.access.state.is_enabled()
    }

    async fn check(&self, needs: &[Need]) -> Result<Option<Identity>, Error> {
        Ok(self.writer.authorizer.check_fresh(self.context, needs).await?.1)
    }

    async fn check_at_holders(&self, needs: &[Need]) -> Result<Option<Identity>, Error> {
        Ok(self.writer.authorizer.check_at_holders(self.context, needs).await?.1)
    }

    async fn admit(&self, command: &Command) -> Result<(), Error> {
        let Self { writer, context } = *self;
        if writer.state.quota.is_corrupt() && !is_repair(command) {
            return Err(writer.state.metrics.refusals.counted(Reason::Corrupt, errors::corrupt()));
        }
        if writer.state.limits.has_exceeded_quota() && !matches!(context.sender, Sender::Member) {
            Box::pin(quota_check::check(&writer.reader, context, command)).await?;
        }
        if matches!(command, Command::DeleteRange(_) | Command::Txn(_))
            && !matches!(context.sender, Sender::Member)
            && let Some(limit) = delete_check::Limit::of(&writer.state)
        {
            Box::pin(delete_check::check(&writer.reader, command, limit)).await?;
        }
        accesses::of_command(command, &mut |access| access.count(&writer.heat));
        // A learner rejects the proposal itself.
        if context.ack == Ack::All && !writer.state.node_status.is_learner() {
            Box::pin(writer.acks.require_all_members()).await?;
        }
        Ok(())
    }

    async fn propose_single(&self, command: &Command, payload: Bytes) -> Result<Outcome, Error> {
        self.writer.write_limits.check(GroupId::META, command, payload.len())?;
        self.writer.node.propose(GroupId::META, payload).await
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
pub(super) const fn is_repair(command: &Command) -> bool {
    matches!(
        command,
        Command::Alarm(_)
            | Command::Member(_)
            | Command::Topology(_)
            | Command::Recovery(..)
            | Command::Journal(_)
            | Command::Auth(AuthChange::Secret(_))
    )
}
