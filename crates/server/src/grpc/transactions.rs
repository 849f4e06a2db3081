//! Tells operators of transactions over several partitions.
//!
//! Invariant: of one transaction, each member says what it knows: the leaders of the partitions who waits and how long
//! each step took, the coordinator what its client had to wait for. A member that does not answer leaves its part out.

use std::time::Duration;

use api::sinew::v1 as pb;
use base::time::micros;
use base::{NodeId, Revision};
use node::{TxnPartView, TxnProgress, TxnQuery, TxnView};
use pb::transaction_part::State;
use tokio::task::JoinSet;
use tonic::Status;
use txn::TxnId;

use crate::gateway::Gateway;
use crate::gateway::other_member::OtherMember;

/// How long another member may take.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const METHOD: &str = "/sinew.v1.Partitions/Transactions";

/// The transactions that are asked for. `asks_others`: also what other members know of a single one.
pub(super) async fn tell(
    gateway: &Gateway,
    request: pb::ListTransactionsRequest,
    asks_others: bool,
) -> Result<Vec<pb::Transaction>, Status> {
    let query = match &request {
        pb::ListTransactionsRequest { id, .. } if !id.is_empty() => TxnQuery::Named(read_id(id)?),
        pb::ListTransactionsRequest { revision, .. } if *revision != 0 => TxnQuery::CommittedAt(Revision(*revision)),
        _ => TxnQuery::Open,
    };
    let me = gateway.context.member_list.me().id;
    let views = gateway.transactions(query).await?;
    let mut known: Vec<_> = views.into_iter().map(|view| transaction(view, me)).collect();
    if asks_others && query != TxnQuery::Open {
        let others = ask_others(gateway, &request, me).await;
        if known.is_empty()
            && matches!(query, TxnQuery::CommittedAt(_))
            && let Some(found) = others.first()
        {
            // Not every member has applied its end, but all can say something of it by its name.
            let request = pb::ListTransactionsRequest { id: found.id.clone(), revision: 0 };
            return Box::pin(tell(gateway, request, true)).await;
        }
        for other in others {
            match known.first_mut() {
                Some(transaction) => merge(transaction, other),
                None => known.push(other),
            }
        }
    }
    Ok(known)
}

/// What other members know of a transaction.
async fn ask_others(gateway: &Gateway, request: &pb::ListTransactionsRequest, me: NodeId) -> Vec<pb::Transaction> {
    let mut asking = JoinSet::new();
    for member in gateway.context.member_list.members() {
        if member.id != me {
            let (gateway, request) = (gateway.clone(), request.clone());
            asking.spawn(tokio::time::timeout(ASK_TIMEOUT, async move {
                let mut other = OtherMember::reach(&gateway.context, member.id).await.ok()?;
                let answer: pb::ListTransactionsResponse = other.ask(METHOD, request).await.ok()?;
                answer.transactions.into_iter().next()
            }));
        }
    }
    asking.join_all().await.into_iter().filter_map(|answer| answer.ok()?).collect()
}

/// Adds what another member knows of the same transaction.
fn merge(known: &mut pb::Transaction, other: pb::Transaction) {
    known.age_ms = known.age_ms.max(other.age_ms);
    known.waiting += other.waiting;
    if known.tries == 0 {
        (known.tries, known.rounds, known.took_us) = (other.tries, other.rounds, other.took_us);
    }
    for (known, other) in known.parts.iter_mut().zip(other.parts) {
        if other.leader != 0 || (known.leader == 0 && known.state() == State::Unknown) {
            *known = other;
        }
    }
}

/// A transaction's name, as clients write it.
fn show_id(id: TxnId) -> String {
    format!("{:x}-{:x}", id.node.0, id.number)
}

pub(super) fn read_id(text: &str) -> Result<TxnId, Status> {
    let number = |text| u64::from_str_radix(text, 16).ok();
    let parts = text.split_once('-').and_then(|(node, own)| Some((number(node)?, number(own)?)));
    let (node, number) =
        parts.ok_or_else(|| Status::invalid_argument(format!("sinew: {text:?} names no transaction")))?;
    Ok(TxnId { node: NodeId(node), number })
}

fn transaction(view: TxnView, me: NodeId) -> pb::Transaction {
    let waiting = |part: &TxnPartView| part.at_leader.as_ref().map_or(0, |at| at.waiting.len() + at.waiting_writes);
    let (tries, rounds, took) =
        view.course.map_or_else(Default::default, |course| (course.tries, course.rounds, course.took));
    pb::Transaction {
        id: show_id(view.txn.id),
        coordinator: view.txn.id.node.0,
        age_ms: view.age.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1)),
        commit_protocol: view.txn.protocol().to_string(),
        waiting: view.parts.iter().map(waiting).sum::<usize>() as u64,
        parts: view.parts.into_iter().map(|view| part(view, me)).collect(),
        tries,
        rounds,
        took_us: micros(took),
    }
}

fn part(view: TxnPartView, me: NodeId) -> pb::TransactionPart {
    let (state, revision) = match view.progress {
        TxnProgress::Unknown => (State::Unknown, 0),
        TxnProgress::Prepared(revision) => (State::Prepared, revision.0),
        TxnProgress::Committed(revision) => (State::Committed, revision.0),
        TxnProgress::Aborted => (State::Aborted, 0),
    };
    let leader = if view.at_leader.is_some() { me.0 } else { 0 };
    let at_leader = view.at_leader.unwrap_or_default();
    let steps = at_leader.steps;
    pb::TransactionPart {
        partition: u32::try_from(view.group.0).unwrap_or(u32::MAX),
        state: state.into(),
        revision,
        leader,
        waits_for: at_leader.waits_for.into_iter().map(show_id).collect(),
        waiting: at_leader.waiting.into_iter().map(show_id).collect(),
        waiting_writes: at_leader.waiting_writes as u64,
        locked_us: steps.locked.map(micros),
        stamped_us: steps.stamped.map(micros),
        prepared_us: steps.prepared.map(micros),
        finished_us: steps.finished.map(micros),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_adds_what_it_knows() {
        let part = |partition, leader, state: State| pb::TransactionPart {
            partition,
            leader,
            state: state.into(),
            ..Default::default()
        };
        let mut known = pb::Transaction {
            parts: vec![part(1, 7, State::Committed), part(2, 0, State::Prepared), part(3, 0, State::Unknown)],
            waiting: 1,
            ..Default::default()
        };
        let parts = vec![part(1, 0, State::Prepared), part(2, 8, State::Committed), part(3, 0, State::Aborted)];
        merge(&mut known, pb::Transaction { parts, waiting: 2, tries: 1, rounds: 2, took_us: 3, ..Default::default() });
        assert_eq!(
            known.parts,
            [part(1, 7, State::Committed), part(2, 8, State::Committed), part(3, 0, State::Aborted)]
        );
        assert_eq!((known.waiting, known.tries, known.rounds, known.took_us), (3, 1, 2, 3));
    }

    #[test]
    fn names_of_transactions_are_read_as_they_are_written() {
        let id = TxnId { node: NodeId(0xab), number: u64::MAX };
        assert_eq!(read_id(&show_id(id)).expect("a name"), id);
        for wrong in ["", "ab", "ab-", "-1", "g-1", "1-2-3"] {
            assert!(read_id(wrong).is_err(), "{wrong:?}");
        }
    }
}
