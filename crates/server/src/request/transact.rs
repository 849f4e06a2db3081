//! Transactions whose keys lie in several partitions, and deletes of ranges there: one revision, all or nothing.
//!
//! Each partition gets its part of the transaction, and copies of the leases that the part names. The partitions'
//! results are merged into the answer (`mvcc::cross_partition`). The commit protocol determines how the decision is recorded.
//! The member has a default (`--commit-protocol`), which each request may override (`options`).

use std::collections::BTreeMap;

use base::{GroupId, Index, Revision};
use mvcc::cross_partition::{Evaluation, Part, answer, split};
use mvcc::{Command, OutcomeResult, Reject, Span};
use node::revision_oracle::authorized_at;
use node::routing::{LeaseCopies, Routing};
use node::{Request, Response, Transact, TxnPart, TxnQuery, TxnView};
use tonic::Status;
use txn::TxnId;

use super::Gateway;
use crate::errors;
use crate::metrics::refusals::Reason;
use crate::shared::mailbox::Answer;

impl Gateway {
    /// Executes a command whose keys lie in several partitions.
    pub(super) async fn transact(
        &self,
        command: &Command,
        routing: &Routing,
        authorized: Index,
    ) -> Result<(Revision, OutcomeResult), Status> {
        let groups_of = |span: &Span, revision| self.context.stores.groups(routing.reach_of(span, revision));
        let parts = split(command, &groups_of).into_iter();
        let parts: BTreeMap<_, _> = parts.map(|(group, part)| (group, part.routed(routing.known()))).collect();
        let copies = LeaseCopies::of(parts.iter().map(|(group, part)| (*group, part.needs())));
        self.copy_missing_leases(&copies).await?;
        for attempt in 1.. {
            match self.transact_once(command, &parts, authorized).await? {
                // A partition has ended or sealed a lease, or this member does not know of a new one.
                Err(Reject::LeaseNotFound) => {}
                done => return done.map_err(|reject| self.refused(reject.into(), errors::rejected(reject))),
            }
            if !self.copy_leases_again(&copies, attempt).await? {
                break;
            }
        }
        let done = self.transact_once(command, &parts, authorized).await?;
        done.map_err(|reject| self.refused(reject.into(), errors::rejected(reject)))
    }

    /// Transactions over several partitions, as this member has them.
    pub(crate) async fn transactions(&self, query: TxnQuery) -> Result<Vec<TxnView>, Status> {
        match self.ask(Request::Transactions(query)).await?.ok_or_else(errors::stopped)? {
            Answer::Node(Response::Transactions(views)) => Ok(views),
            _ => Err(Status::internal("a question about transactions was answered like another one")),
        }
    }

    /// Recovers a transaction whose coordinator may be gone; false if this member does not know `id`.
    pub(crate) async fn end_transaction(&self, id: TxnId) -> Result<bool, Status> {
        match self.ask(Request::EndTransaction(id)).await?.ok_or_else(errors::stopped)? {
            Answer::Node(response) => Ok(response == Response::Done),
            Answer::Applied(..) => Err(Status::internal("the end of a transaction was answered like a write")),
        }
    }

    async fn transact_once(
        &self,
        command: &Command,
        parts: &BTreeMap<GroupId, Part>,
        authorized: Index,
    ) -> Result<Result<(Revision, OutcomeResult), Reject>, Status> {
        let groups: Vec<GroupId> = parts.keys().copied().collect();
        let sent = |part: &Part| TxnPart {
            footprint: part.footprint(),
            operations: authorized_at(authorized, &part.encode()),
        };
        let parts = parts.iter().map(|(group, part)| (*group, sent(part))).collect();
        let request = Request::Transact(Box::new(Transact { protocol: self.options.commit_protocol, parts }));
        let response = match self.ask(request).await?.ok_or_else(errors::stopped_while_deciding)? {
            Answer::Node(response) => response,
            Answer::Applied(..) => return Err(Status::internal("a transaction was answered like a write")),
        };
        let (evaluations, revision) = match response {
            Response::Committed { revision, evaluations } => {
                self.context.stores.told(&groups, revision);
                (evaluations, revision)
            }
            Response::Aborted { evaluations } => (evaluations, Revision::default()),
            response => {
                if let Some(reason) = Reason::of(&response) {
                    self.context.metrics.refusals.count(reason);
                }
                self.context.metrics.proposals_failed.add(1);
                return Err(errors::refused(&response));
            }
        };
        let evaluations: Result<Vec<_>, _> = evaluations.into_iter().map(Evaluation::decode).collect();
        let evaluations =
            evaluations.map_err(|error| Status::internal(format!("partitions found nonsense: {error}")))?;
        match answer(command, &evaluations, revision).map_err(|fault| errors::fault(&fault))?.result {
            OutcomeResult::Rejected(reject) => Ok(Err(reject)),
            OutcomeResult::AnswerTooLarge => Err(errors::answer_dropped(revision)),
            result => Ok(Ok((revision, result))),
        }
    }
}
