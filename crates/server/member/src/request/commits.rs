//! Transactions with commit records: tickets, commits and settlements (decision 0064).
//!
//! Invariant: a record reaches a log only in the history of its ticket. In any other, revisions may repeat and records
//! are lost, so that a missing one proves nothing.

use std::sync::Arc;

use api::sinew::v1 as pb;
use base::{HistoryId, Revision, codec};
use bytes::{Buf as _, Bytes};
use mvcc::{Command, CommitRecord, Need, OutcomeResult, RecordId, Reject, Right, Span, State, Txn, TxnResult};
use procedures::routing::Layout;

use super::{Authorizer, Context, Fences, Kv, NodeClient, OnLearner, Writer, history_id};
use crate::clock;
use crate::errors::{self, Error};
use crate::state::MemberState;

const ID_BYTES: usize = 16;

/// Serves tickets, commits and settlements.
pub struct Commits {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) writer: Arc<Writer>,
    pub(super) kv: Arc<Kv>,
}

/// What the cluster had reached before a commit was sent; see [`CommitRecord`].
#[derive(Clone, Copy)]
struct Ticket {
    history: HistoryId,
    since: Revision,
    rules: u32,
}

codec!(struct Ticket { history, since, rules });

impl Commits {
    /// The current revision, and a ticket. It needs only group 0.
    pub async fn ticket(&self, context: &Context) -> Result<(Revision, Bytes), Error> {
        self.authorizer.allow(context, || vec![Need::User]).await?;
        self.node.read_point(OnLearner::Reject).await?;
        let history = history_id::settled(&self.state).await?;
        let since = match self.state.stores.routing.layout() {
            Layout::Single => mvcc::state(&*self.state.stores.cluster())?.revision,
            Layout::Partitioned(_) => self.node.read_barrier(Vec::new(), OnLearner::Reject).await?,
        };
        let since = since.max(State::FRESH.revision);
        Ok((since, self.encode_ticket(history, since)))
    }

    /// Runs a transaction with a record, and also returns a new ticket. [`Reject::RecordExpired`] means that the old
    /// one is stale.
    pub async fn commit(
        &self,
        context: &Context,
        txn: Txn,
        record: pb::CommitRecord,
        fences: &Fences,
    ) -> Result<(Revision, TxnResult, Bytes), Error> {
        let (history, record) = self.accept(context, record).await?;
        let (revision, result) = self.kv.recorded_txn(context, txn, record, fences).await?;
        Ok((revision, result, self.encode_ticket(history, revision)))
    }

    /// Returns the current revision, and that of the commit if it has happened. [`Reject::RecordExpired`] means that
    /// the outcome is unknown.
    pub async fn settle(
        &self,
        context: &Context,
        record: pb::CommitRecord,
    ) -> Result<(Revision, Option<Revision>), Error> {
        let (_, record) = self.accept(context, record).await?;
        match self.writer.write(context, &Command::Settle(Box::new(record))).await? {
            (revision, OutcomeResult::Settled(committed_at)) => Ok((revision, committed_at)),
            _ => Err(errors::mismatched_response()),
        }
    }

    /// Converts a client's record, if its ticket is of this history.
    async fn accept(&self, context: &Context, record: pb::CommitRecord) -> Result<(HistoryId, CommitRecord), Error> {
        let pb::CommitRecord { key, mut id, sequence, ticket } = record;
        if id.len() != ID_BYTES {
            return Err(Error::invalid(format!("sinew: the id of a commit record must be {ID_BYTES} random bytes")));
        }
        let id = RecordId(id.get_u64(), id.get_u64());
        // A malformed ticket may be that of another release, and is replaced like a stale one.
        let ticket: Option<Ticket> = codec::decode(ticket, "ticket").ok();
        let mut current = self.if_current(ticket)?;
        if current.is_none() {
            self.authorizer.allow(context, || vec![Need::Keys(Right::Write, Span::Key(key.clone()))]).await?;
            // This member may lag behind the one that has issued the ticket.
            self.node.read_point(OnLearner::Reject).await?;
            current = self.if_current(ticket)?;
        }
        let Ticket { history, since, rules } = current.ok_or(Reject::RecordExpired)?;
        Ok((history, CommitRecord { key, id, sequence, since, rules, time_s: clock::unix_seconds() }))
    }

    fn if_current(&self, ticket: Option<Ticket>) -> Result<Option<Ticket>, Error> {
        let history = history_id::applied(&self.state)?;
        Ok(ticket.filter(|ticket| Some(ticket.history) == history))
    }

    fn encode_ticket(&self, history: HistoryId, since: Revision) -> Bytes {
        codec::encode(&Ticket { history, since, rules: self.state.stores.routing.get().known() })
    }
}
