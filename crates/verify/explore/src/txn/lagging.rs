//! The replicas that have applied only a prefix of a walk's logs.
//!
//! | | invariant |
//! |---|---|
//! | Q6 | a replica that applies a log in one batch has the same records and pairs |
//! | Q10 | salvaged replicas have the pairs of a single store that has executed the requests that they show |
//! | Q11 | a refounded replica casts no vote, and can finish every record as the other participants have |

use std::collections::BTreeMap;
use std::sync::Arc;

use base::{ClusterVersion, GroupId, LeaseId, Prng, Revision};
use mvcc::cross_partition::salvage;
use mvcc::{Command, EventBudget, EventQuery, LeaseGrant, MemEngine, Span};
use txn::Entry;

use super::leaders::Logged;
use super::replica::{Replica, initial_store, pairs, pairs_at, stamped};
use super::requests::{GROUPS, START};
use super::world::State;
use super::{Config, Situation};
use crate::shared::Shared;
use crate::split::store::{Store, fault};

/// The entries that each partition has applied, each with the replica before it.
#[derive(Default)]
pub(super) struct Logs([Vec<(Shared<Replica>, Logged)>; 3]);

impl Logs {
    /// Adds the entry that a partition is about to apply.
    pub(super) fn record(&mut self, state: &State, partition: usize) {
        let leader = &state.leaders[partition];
        self.0[partition].push((leader.replica.clone(), leader.log[0].clone()));
    }

    /// Checks one random replica of each partition. `state` is healed.
    pub(super) fn check(&self, config: &Config, state: &mut State, random: &mut Prng) -> Result<(), String> {
        let mut replicas = Vec::new();
        for (group, log) in GROUPS.into_iter().zip(&self.0) {
            let applied = random.below(log.len().max(1) as u64) as usize;
            let replica = log.get(applied).map_or_else(|| Shared::new(Replica::new(group)), |(it, _)| it.clone());
            if applied > 0 {
                check_batch(group, &log[..applied], &replica.store)?;
                check_refound(state, &replica, random.below(2) == 0)?;
            }
            replicas.push(replica);
        }
        // `salvage` promises nothing about forgotten transactions, or below a compaction.
        if replicas.iter().all(|it| it.known.floor < START && it.store.state().compacted < START) {
            self.check_salvage(config, state, &replicas)?;
        }
        Ok(())
    }

    fn check_salvage(&self, config: &Config, state: &mut State, replicas: &[Shared<Replica>]) -> Result<(), String> {
        let engine = Arc::new(MemEngine::new());
        for replica in replicas {
            replica.store.copy_to(&engine)?;
        }
        let salvaged = salvage(&mvcc::Engine::view(&*engine).into(), &GROUPS, &[]).map_err(fault)?;
        let query = EventQuery { span: Span::all(), from: Revision(START.0 + 1), prev_kv: false };
        let budget = EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
        let page = mvcc::events(&salvaged, &query, budget).map_err(fault)?;
        state.see(replicas.iter().any(|it| it.open().any(|record| record.is_blocked())), Situation::SalvagedBlocked);
        state.see(replicas.iter().any(|it| it.store.state().newest() > page.current), Situation::SalvagedTorn);
        let requests: BTreeMap<_, _> = self.0.iter().flatten().filter_map(|(_, logged)| logged.stamp).collect();
        let mut serial = initial_store(&GROUPS);
        for change in &page.changes {
            serial.apply(&stamped(config.requests[requests[&change.revision]].command.clone(), change.revision))?;
        }
        let found = pairs(&salvaged)?;
        let expected = pairs(&*serial.view())?;
        if found == expected { Ok(()) } else { Err(format!("Q10: salvage finds {found:?}, not {expected:?}")) }
    }
}

fn check_batch(group: GroupId, log: &[(Shared<Replica>, Logged)], expected: &Store) -> Result<(), String> {
    let mut store = initial_store(&[group]);
    store.apply_all(&log.iter().map(|(_, logged)| logged.command()).collect::<Vec<_>>())?;
    let contents = |store: &Store| -> Result<_, String> {
        Ok((store.state(), mvcc::txn_records(&*store.view()).map_err(fault)?, pairs_at(store, store.state().newest())?))
    };
    if contents(&store)? == contents(expected)? { Ok(()) } else { Err(format!("Q6: {group} depends on its batches")) }
}

/// With `have_leases_ended`, group 0 shows that the lost entries have ended the partition's lease.
fn check_refound(state: &mut State, replica: &Replica, have_leases_ended: bool) -> Result<(), String> {
    state.see(replica.open().any(|record| record.is_blocked()), Situation::RefoundedBlocked);
    let mut commands = vec![Command::ClusterVersion(ClusterVersion::LATEST)];
    if have_leases_ended {
        commands.extend([7, 8, 9].map(|id| Command::LeaseGrant(LeaseGrant { id: LeaseId(id), ttl_s: 60 })));
    }
    let mut cluster = Store::new(GroupId::META);
    cluster.apply_all(&commands)?;
    let mut store = replica.store.clone();
    let revision = Revision(state.revision.0 + 1);
    store.refound(&cluster, revision)?;
    for record in replica.open() {
        let outcome = &state.history.outcomes[&record.txn.id];
        store.apply(&Command::Transaction(Entry::Finish(record.txn.clone(), outcome.clone())))?;
    }
    // The leader resumes a paused queue, and each such entry executes at least one record.
    for _ in replica.open() {
        store.apply(&Command::Transaction(Entry::Resume))?;
    }
    for record in mvcc::txn_records(&*store.view()).map_err(fault)?.records {
        let before = &replica.known.records[&record.txn.id];
        let may_abort = before.decided().is_none() && (before.vote.is_none() || have_leases_ended);
        let agrees = record.outcome() == state.history.outcomes.get(&record.txn.id);
        if record.vote.is_some() != before.vote.is_some() || record.outcome().is_none() || !(agrees || may_abort) {
            return Err(format!("Q11: after a recovery, {before:?} ends as {record:?}"));
        }
    }
    match pairs_at(&store, revision)?.iter().find(|kv| kv.lease.0 != 0) {
        Some(kv) if have_leases_ended => Err(format!("Q11: {kv:?} outlives its lease")),
        _ => Ok(()),
    }
}
