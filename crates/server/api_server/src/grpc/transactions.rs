//! Reports cross-partition transactions to operators.
//!
//! Each member contributes what it knows of a transaction: partition leaders report the waiters and the duration of
//! each step, and the coordinator reports what its client waited for.
//!
//! Invariant: a member that does not respond is listed in the response. If no holder of some partition responds, the
//! request fails, because transactions might be missing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::sinew::v1 as pb;
use base::time::micros;
use base::{GroupId, NodeId, Revision};
use member::errors::Error;
use member::request::{NodeClient, Peers, RequestPath};
use member::state::MemberState;
use node::{TxnPartView, TxnProgress, TxnQuery, TxnView};
use pb::transaction_part::{State, Step};
use placement::Table;
use txn::TxnId;

const LIST: &str = "/sinew.v1.Partitions/Transactions";
const RESOLVE: &str = "/sinew.v1.Partitions/Resolve";
/// For how many transactions of a list, the oldest, the members are queried a second time.
const FOLLOW_UPS_MAX: usize = 16;

/// Lists and ends transactions.
pub(crate) struct Transactions {
    state: Arc<MemberState>,
    node: Arc<NodeClient>,
    peers: Arc<Peers>,
}

/// The responses to one query.
struct Reports {
    own: Vec<pb::Transaction>,
    others: Vec<pb::ListTransactionsResponse>,
    /// The members that did not respond.
    silent: BTreeSet<NodeId>,
}

impl Reports {
    fn merged(self) -> (Vec<pb::Transaction>, BTreeSet<NodeId>) {
        let mut known = self.own;
        merge_all(&mut known, self.others.into_iter().flat_map(|response| response.transactions).collect());
        (known, self.silent)
    }
}

impl Transactions {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), node: Arc::clone(&path.node), peers: Arc::clone(&path.peers) }
    }

    /// Lists what this member alone knows of the requested transactions.
    pub(super) async fn list_local(
        &self,
        request: &pb::ListTransactionsRequest,
    ) -> Result<pb::ListTransactionsResponse, Error> {
        let me = self.state.me;
        let views = self.node.transactions(read_query(request)?).await?;
        let transactions = views.into_iter().map(|view| transaction(view, me)).collect();
        Ok(pb::ListTransactionsResponse { member_id: me.0, transactions, silent: Vec::new() })
    }

    /// Lists the requested transactions of all partitions.
    pub(crate) async fn list(
        &self,
        request: pb::ListTransactionsRequest,
    ) -> Result<pb::ListTransactionsResponse, Error> {
        let reports = self.gather(&request, &BTreeSet::new()).await?;
        let is_known_here = !reports.own.is_empty();
        let (mut transactions, mut silent) = reports.merged();
        self.require_holders(&silent)?;
        // Only a query by id finds a transaction on a member where it is not open, or not yet committed.
        let is_placed = self.state.stores.placement().is_some();
        let query = read_query(&request)?;
        let may_lack_reports = |txn: &pb::Transaction| match query {
            TxnQuery::Open => is_placed && is_partial(txn),
            TxnQuery::CommittedAt(_) => !is_known_here || is_partial(txn),
            TxnQuery::Named(_) => false,
        };
        let mut partial: Vec<_> = transactions.iter_mut().filter(|txn| may_lack_reports(txn)).collect();
        partial.sort_by_key(|txn| Reverse(txn.age_ms));
        for known in partial.into_iter().take(FOLLOW_UPS_MAX) {
            let (found, still_silent) = self.gather(&by_id(&known.id), &silent).await?.merged();
            found.into_iter().for_each(|other| merge(known, other));
            silent = still_silent;
        }
        let silent = silent.into_iter().map(|id| id.0).collect();
        Ok(pb::ListTransactionsResponse { member_id: self.state.me.0, transactions, silent })
    }

    /// Recovers a transaction. If this member lacks partitions and does not know the id, another one that does is to
    /// recover it. A request from a member is not forwarded again.
    pub(super) async fn end(&self, request: pb::ResolveRequest, is_from_member: bool) -> Result<(), Error> {
        if self.node.end_transaction(read_id(&request.id)?).await? {
            return Ok(());
        }
        if !is_from_member && self.state.stores.placement().is_some() {
            let Reports { others, silent, .. } = self.gather(&by_id(&request.id), &BTreeSet::new()).await?;
            if let Some(response) = others.iter().find(|response| !response.transactions.is_empty()) {
                let member = NodeId(response.member_id);
                let unreachable = |reason| Error::unavailable(format!("sinew: cannot reach {member}: {reason}"));
                let member = self.peers.connect(member).await.map_err(unreachable)?;
                return member.call::<_, pb::ResolveResponse>(RESOLVE, request).await.map(drop);
            }
            self.require_holders(&silent)?;
        }
        Err(Error::not_found(format!(
            "sinew: no transaction {} is known to this member: it never existed, or its record has expired",
            request.id
        )))
    }

    /// Queries all members, except those that are known to be `silent`.
    async fn gather(&self, request: &pb::ListTransactionsRequest, silent: &BTreeSet<NodeId>) -> Result<Reports, Error> {
        let own = self.list_local(request).await?;
        let mut members: BTreeSet<_> = self.state.member_list.members().iter().map(|member| member.id).collect();
        members.remove(&NodeId(own.member_id));
        let others: Vec<pb::ListTransactionsResponse> = self.peers.call_each(&members - silent, LIST, request).await;
        members.retain(|id| others.iter().all(|response| response.member_id != id.0));
        Ok(Reports { own: own.transactions, others, silent: members })
    }

    /// Fails unless some holder of each partition has responded. Without a placement, this member is one.
    fn require_holders(&self, silent: &BTreeSet<NodeId>) -> Result<(), Error> {
        match self.state.stores.placement().and_then(|table| unreported(&table, silent)) {
            Some(GroupId(partition)) => Err(Error::unavailable(format!(
                "sinew: the transactions of partition {partition} are unknown: no member that holds it has responded"
            ))),
            None => Ok(()),
        }
    }
}

/// A partition whose holders are all silent.
fn unreported(table: &Table, silent: &BTreeSet<NodeId>) -> Option<GroupId> {
    table.partitions().find(|partition| table.holders(*partition).iter().all(|holder| silent.contains(holder)))
}

/// Whether the leader of some participant has not reported on a transaction.
fn is_partial(txn: &pb::Transaction) -> bool {
    txn.parts.iter().any(|part| part.leader == 0)
}

fn read_query(request: &pb::ListTransactionsRequest) -> Result<TxnQuery, Error> {
    Ok(match request {
        pb::ListTransactionsRequest { id, .. } if !id.is_empty() => TxnQuery::Named(read_id(id)?),
        pb::ListTransactionsRequest { revision, .. } if *revision != 0 => TxnQuery::CommittedAt(Revision(*revision)),
        _ => TxnQuery::Open,
    })
}

fn by_id(id: &str) -> pb::ListTransactionsRequest {
    pb::ListTransactionsRequest { id: id.to_owned(), revision: 0 }
}

/// Adds what other members know. A transaction that has no record yet is known to leaders only.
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
    known.ordered |= other.ordered;
    known.failed_early |= other.failed_early;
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
    let longest = parts.iter().map(|part| part.waiting.len() as u64 + part.waiting_omitted).max().unwrap_or(0);
    longest.max(transactions.len() as u64) + parts.iter().map(|part| part.waiting_writes).sum::<u64>()
}

/// Formats a transaction's id for clients.
fn show_id(id: TxnId) -> String {
    format!("{:x}-{:x}", id.node.0, id.number)
}

fn read_id(text: &str) -> Result<TxnId, Error> {
    let number = |text| u64::from_str_radix(text, 16).ok();
    let parts = text.split_once('-').and_then(|(node, own)| Some((number(node)?, number(own)?)));
    let advice = "use an id from `txn list`; for a name given with --id, use `txn outcome`";
    let (node, number) =
        parts.ok_or_else(|| Error::invalid(format!("sinew: {text:?} is not a transaction id: {advice}")))?;
    Ok(TxnId { node: NodeId(node), number })
}

/// The result has a part for each participant, held or not, so that the parts of all members correspond.
fn transaction(view: TxnView, me: NodeId) -> pb::Transaction {
    let mut held: BTreeMap<_, _> = view.parts.into_iter().map(|part| (part.group, part)).collect();
    let absent = |group| TxnPartView { group, progress: TxnProgress::Unknown, at_leader: None };
    let of = |group: &GroupId| part(held.remove(group).unwrap_or_else(|| absent(*group)), me);
    let parts: Vec<_> = view.txn.participants().iter().map(of).collect();
    let (tries, rounds, took) = view.course.map_or_default(|course| (course.tries, course.rounds, course.took));
    pb::Transaction {
        id: show_id(view.txn.id),
        coordinator: view.txn.id.node.0,
        age_ms: view.age.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1)),
        commit_protocol: view.txn.protocol().to_string(),
        deciding_groups: view.txn.acceptors().iter().map(|group| group.0).collect(),
        waiting: waiting(&parts),
        ordered: view.course.is_some() || parts.iter().any(|part| part.step() != Step::None),
        failed_early: view.course.is_some_and(|course| course.has_failed_early),
        parts,
        tries,
        rounds,
        took_us: micros(took),
    }
}

fn part(view: TxnPartView, me: NodeId) -> pb::TransactionPart {
    let (state, step, revision) = match view.progress {
        TxnProgress::Unknown => (State::Unknown, Step::None, 0),
        TxnProgress::Waiting => (State::Unknown, Step::Waiting, 0),
        TxnProgress::Named => (State::Unknown, Step::Named, 0),
        TxnProgress::Queued(revision) => (State::Prepared, Step::Queued, revision.0),
        TxnProgress::Voted(revision) => (State::Prepared, Step::Voted, revision.0),
        TxnProgress::Prepared(revision) => (State::Prepared, Step::None, revision.0),
        TxnProgress::Decided(revision) => (State::Committed, Step::Decided, revision.0),
        TxnProgress::Committed(revision) => (State::Committed, Step::None, revision.0),
        TxnProgress::Aborted => (State::Aborted, Step::None, 0),
    };
    let leader = if view.at_leader.is_some() { me.0 } else { 0 };
    let at_leader = view.at_leader.unwrap_or_default();
    let steps = at_leader.steps;
    pb::TransactionPart {
        partition: u32::try_from(view.group.0).unwrap_or(u32::MAX),
        state: state.into(),
        revision,
        step: step.into(),
        leader,
        waits_for: at_leader.waits_for.into_iter().map(show_id).collect(),
        waiting: at_leader.waiting.into_iter().map(show_id).collect(),
        waiting_omitted: at_leader.waiting_omitted as u64,
        waiting_writes: at_leader.waiting_writes as u64,
        locked_us: steps.admitted.map(micros),
        stamped_us: steps.stamped.map(micros),
        prepared_us: steps.prepared.map(micros),
        finished_us: steps.finished.map(micros),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_reports_of_members_are_merged() {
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
        known[0].parts[1].waiting_omitted = 100;
        assert_eq!(waiting(&known[0].parts), 103);
    }

    #[test]
    fn a_list_needs_one_holder_of_each_partition() {
        let table =
            Table::from_iter([(GroupId(1), [1, 2].map(NodeId).into()), (GroupId(2), [2, 3].map(NodeId).into())]);
        assert_eq!(unreported(&table, &[1, 3].map(NodeId).into()), None);
        assert_eq!(unreported(&table, &[2, 3].map(NodeId).into()), Some(GroupId(2)));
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
