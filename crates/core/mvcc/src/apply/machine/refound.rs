//! Prepares the store of a partition for a new group, after the old group has lost its majority and the end of its log.
//!
//! Invariant: afterwards the store agrees with group 0, whichever entries it lacks. It has all rules and no key that a
//! rule has moved, no copy of a lease that has ended, and no history that a watcher could mistake for the lost one.
//!
//! Records with a vote stay open, so that the commit protocol ends them as it does in the other participants. Their
//! writes may then be below the compaction floor. Reads wait for them, and no watch starts there.

use base::{Fault, Revision};
use bytes::Bytes;

use super::cluster::Settings;
use super::staged_store::StagedStore;
use super::{Apply, import_leases, split};

use crate::apply::legacy;
use crate::metadata::commit_records;
use crate::metadata::lease::{self, Lease};
use crate::metadata::partition_rules::{AddedRules, RuleFate};
use crate::metadata::split::RetiredGroups;
use crate::model::command::DeleteRange;
use crate::model::reject::ReadError;
use crate::model::response_budget::Budget;
use crate::model::rule_step::RuleStep;
use crate::model::span::{Span, end_of_prefix};
use crate::store::cluster_version::cluster_version;
use crate::store::engine::View;
use crate::store::keys;

/// See [`Apply::refound`].
pub(super) fn refound(apply: &mut Apply<'_>, cluster: &dyn View, revision: Revision) -> Result<(), Fault> {
    let Apply { store, settings, leases, importer, .. } = apply;
    let group = store.space().group();
    assert!(!store.space().is_first(), "group 0 is recovered offline");
    // A leader without a majority may have appended writes with later revisions before it stepped down.
    let revision = revision.max(store.state().newest()).max(store.state().compacted);
    settings.raise_cluster_version(store, cluster_version(cluster)?)?;
    if RetiredGroups::load(cluster)?.contains(group) {
        // Even the seal may be lost. Members with an outdated map must not use the store again.
        split::retire(store, importer)?;
    }
    if importer.is_importing() {
        // The entry that ended the import is lost. A copy without a note gets number 0, and is ended below.
        let noted = |lease: Lease| lease.noted.into_iter().find(|(partition, _)| *partition == group);
        let number_of = |id| Ok(lease::lease(cluster, id)?.and_then(noted).map_or(0, |(_, number)| number));
        import_leases::copy_attached(&mut store.rows, leases, number_of, false)?;
        importer.end(store)?;
    }
    let moved = learn_rules(store, settings, cluster)?;
    let ended = if store.state().is_retired() { Vec::new() } else { ended_copies(store, cluster)? };
    // A vote may be among the lost entries, and must not be cast differently now.
    apply.participant().abort_open(|record| record.vote.is_none())?;
    if !(moved.is_empty() && ended.is_empty()) {
        // They may use the keys that are about to be deleted.
        apply.participant().abort_open(|_| true)?;
    }

    let Apply { store, leases, txns, .. } = apply;
    let (from, to) = keys::event_bounds(revision.0, 0, revision.0);
    let events = store.rows.scan(from, to).try_fold(0, |count, event| event.map(|_| count + 1))?;
    let entered = store.enter(revision, events);
    let deleted = moved
        .iter()
        .try_for_each(|keys| delete_moved(store, keys))
        .and_then(|()| ended.iter().try_for_each(|copy| leases.end(store, copy.id, &mut { usize::MAX }).map(drop)));
    store.leave(entered);
    deleted?;
    store.raise_compaction_floor(revision);
    // A delayed copy may belong to a lease whose end is lost. Leases that still exist get new numbers.
    if !store.state().is_retired() {
        lease::raise_counter(&mut store.rows, keys::LEASES_ENDED, lease::granted(cluster)?)?;
        if !legacy::rules::lacks_commit_records(store.version) {
            commit_records::raise_floor(&mut store.rows, revision)?;
        }
    }
    // Transactions whose records are lost count as forgotten, so a request to commit one is not a fault.
    txns.raise_floor(&mut store.rows, revision)
}

/// Adds the rules that the store lacks, and returns the ranges of its keys that they have moved. A rule takes
/// effect only for an empty prefix, so lost entries have deleted those keys.
fn learn_rules(
    store: &mut StagedStore,
    settings: &mut Settings,
    cluster: &dyn View,
) -> Result<Vec<DeleteRange>, Fault> {
    let (rules, mut moved) = (AddedRules::load(cluster)?, Vec::new());
    for (number, rule) in (1..).zip(rules.all()).skip(settings.rules().all().len()) {
        settings.step_rule(store, &RuleStep::Add { number, prefix: rule.prefix.clone(), text: rule.text.clone() });
        let (key, range_end) = (rule.prefix.clone(), end_of_prefix(&rule.prefix));
        let key = if key.is_empty() { Bytes::from_static(&[0]) } else { key };
        let (from, to) = keys::current_bounds(&Span::new(&key, &range_end));
        if matches!(rule.fate, RuleFate::InForce(_)) && store.rows.scan(from, to).next().transpose()?.is_some() {
            moved.push(DeleteRange { key, range_end, prev_kv: false });
        }
    }
    Ok(moved)
}

/// The copies that group 0 no longer notes. Lost entries have ended them, and nothing would end them again.
fn ended_copies(store: &StagedStore, cluster: &dyn View) -> Result<Vec<Lease>, Fault> {
    let (group, granted, mut ended) = (store.space().group(), lease::granted(cluster)?, Vec::new());
    for copy in lease::leases(&store.rows)? {
        let is_noted = lease::lease(cluster, copy.id)?.is_some_and(|lease| {
            lease.instance <= copy.instance && lease.noted.iter().any(|(partition, _)| *partition == group)
        });
        if !is_noted && copy.instance <= granted {
            ended.push(copy);
        }
    }
    Ok(ended)
}

fn delete_moved(store: &mut StagedStore, keys: &DeleteRange) -> Result<(), Fault> {
    match store.write(|writer| writer.delete_range(keys, &mut { usize::MAX }, &mut Budget::none())) {
        Ok(_) => Ok(()),
        Err(ReadError::Fault(fault)) => Err(fault),
        Err(ReadError::Reject(reject)) => unreachable!("a delete without a limit was rejected: {reject}"),
    }
}
