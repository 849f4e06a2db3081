//! Reports cross-partition transactions to operators.
//!
//! Each member contributes what it knows of a transaction: partition leaders report the waiters and the duration of
//! each step, and the coordinator reports what its client waited for.
//!
//! Invariant: a member that does not respond is listed in the response.

use std::collections::{BTreeMap, BTreeSet};

use api::sinew::v1 as pb;
use base::time::micros;
use base::{NodeId, Revision};
use node::{TxnPartView, TxnProgress, TxnQuery, TxnView};
use pb::transaction_part::State;
use tonic::Status;
use txn::TxnId;

use crate::request::{NodeClient, Peers};
use crate::shared::member_list::MemberList;

const METHOD: &str = "/sinew.v1.Partitions/Transactions";

/// Lists the requested transactions. With `peers`, what the other members know is included.
pub(super) async fn list(
    node: &NodeClient,
    member_list: &MemberList,
    peers: Option<&Peers>,
    request: pb::ListTransactionsRequest,
) -> Result<pb::ListTransactionsResponse, Status> {
    let query = match &request {
        pb::ListTransactionsRequest { id, .. } if !id.is_empty() => TxnQuery::Named(read_id(id)?),
        pb::ListTransactionsRequest { revision, .. } if *revision != 0 => TxnQuery::CommittedAt(Revision(*revision)),
        _ => TxnQuery::Open,
    };
    let me = member_list.me().id;
    let views = node.transactions(query).await?;
    let mut known: Vec<_> = views.into_iter().map(|view| transaction(view, me)).collect();
    let mut silent = BTreeSet::new();
    if let Some(peers) = peers {
        silent.extend(member_list.members().iter().map(|member| member.id).filter(|id| *id != me));
        let responses: Vec<pb::ListTransactionsResponse> = peers.call_each(silent.clone(), METHOD, &request).await;
        silent.retain(|id| responses.iter().all(|response| response.member_id != id.0));
        let others: Vec<_> = responses.into_iter().flat_map(|response| response.transactions).collect();
        if known.is_empty()
            && matches!(query, TxnQuery::CommittedAt(_))
            && let Some(found) = others.first()
        {
            // Members that have not applied the commit cannot find it by revision, so repeat the query by id.
            let request = pb::ListTransactionsRequest { id: found.id.clone(), revision: 0 };
            return Box::pin(list(node, member_list, Some(peers), request)).await;
        }
        merge_all(&mut known, others);
    }
    let silent = silent.into_iter().map(|id| id.0).collect();
    Ok(pb::ListTransactionsResponse { member_id: me.0, transactions: known, silent })
}

/// Adds what other members know. A transaction that still waits for its first locks is known to leaders only.
fn merge_all(known: &mut Vec<pb::Transaction>, others: Vec<pb::Transaction>) {
    let mut positions: BTreeMap<String, usize> = known.iter().map(|txn| txn.id.clone()).zip(0..).collect();
    for other in others {
        let position = *positions.entry(other.id.clone()).or_insert(known.len());
        match known.get_mut(position) {
            Some(transaction) => merge(transaction, other),
            None => known.push(other),
        }
    }
}

/// Adds what another member knows of the same transaction.
fn merge(known: &mut pb::Transaction, other: pb::Transaction) {
    known.age_ms = known.age_ms.max(other.age_ms);
    if known.tries == 0 {
        (known.tries, known.rounds, known.took_us) = (other.tries, other.rounds, other.took_us);
    }
    for (known, other) in known.parts.iter_mut().zip(other.parts) {
        if other.leader != 0 || (known.leader == 0 && known.state() == State::Unknown) {
            *known = other;
        }
    }
    known.waiting = waiting(&known.parts);
}

/// The requests that wait for a transaction. One that waits in several partitions counts once.
fn waiting(parts: &[pb::TransactionPart]) -> u64 {
    let transactions: BTreeSet<&String> = parts.iter().flat_map(|part| &part.waiting).collect();
    transactions.len() as u64 + parts.iter().map(|part| part.waiting_writes).sum::<u64>()
}

/// Formats a transaction's id for clients.
fn show_id(id: TxnId) -> String {
    format!("{:x}-{:x}", id.node.0, id.number)
}

pub(super) fn read_id(text: &str) -> Result<TxnId, Status> {
    let number = |text| u64::from_str_radix(text, 16).ok();
    let parts = text.split_once('-').and_then(|(node, own)| Some((number(node)?, number(own)?)));
    let advice = "use an id from `txn list`; for a name given with --id, use `txn outcome`";
    let (node, number) =
        parts.ok_or_else(|| Status::invalid_argument(format!("sinew: {text:?} is not a transaction id: {advice}")))?;
    Ok(TxnId { node: NodeId(node), number })
}

fn transaction(view: TxnView, me: NodeId) -> pb::Transaction {
    let parts: Vec<_> = view.parts.into_iter().map(|view| part(view, me)).collect();
    let (tries, rounds, took) =
        view.course.map_or_else(Default::default, |course| (course.tries, course.rounds, course.took));
    pb::Transaction {
        id: show_id(view.txn.id),
        coordinator: view.txn.id.node.0,
        age_ms: view.age.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1)),
        commit_protocol: view.txn.protocol().to_string(),
        waiting: waiting(&parts),
        parts,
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
            ..Default::default()
        };
        let parts = vec![part(1, 0, State::Prepared), part(2, 8, State::Committed), part(3, 0, State::Aborted)];
        merge(&mut known, pb::Transaction { parts, tries: 1, rounds: 2, took_us: 3, ..Default::default() });
        assert_eq!(
            known.parts,
            [part(1, 7, State::Committed), part(2, 8, State::Committed), part(3, 0, State::Aborted)]
        );
        assert_eq!((known.tries, known.rounds, known.took_us), (1, 2, 3));
    }

    #[test]
    fn leaders_add_their_waiters_and_each_counts_once() {
        let txn = |id: &str, leaders: [u64; 2]| {
            let part = |leader| match leader {
                0 => pb::TransactionPart::default(),
                _ => pb::TransactionPart { leader, waiting: vec!["b".into()], waiting_writes: 1, ..Default::default() },
            };
            pb::Transaction { id: id.to_owned(), parts: leaders.map(part).into(), ..Default::default() }
        };
        let mut known = vec![txn("a", [0, 0])];
        merge_all(&mut known, vec![txn("b", [0, 0]), txn("a", [7, 0]), txn("a", [0, 8]), txn("b", [0, 0])]);
        assert_eq!(known.iter().map(|txn| (&*txn.id, txn.waiting)).collect::<Vec<_>>(), [("a", 3), ("b", 0)]);
    }

    #[test]
    fn transaction_ids_round_trip() {
        let id = TxnId { node: NodeId(0xab), number: u64::MAX };
        assert_eq!(read_id(&show_id(id)).expect("a name"), id);
        for wrong in ["", "ab", "ab-", "-1", "g-1", "1-2-3"] {
            assert!(read_id(wrong).is_err(), "{wrong:?}");
        }
    }
}
