//! What clients must observe in every state, compared with the recorded history.
//!
//! | | invariant |
//! |---|---|
//! | P1 | a group that serves a read of a key returns what the history has, at any revision from the floor |
//! | P2 | each target has exactly the events of its keys, and the highest compaction floor of the sources |
//! | P3 | no key outlives its lease |
//! | P4 | only moved or queued keys are rejected; no step of a copier is rejected or goes back |
//! | P5 | no store fails or panics |
//! | P6 | once the faults end, the split or merge completes (walks only) |

use base::{GroupId, LeaseId, Revision};
use bytes::Bytes;
use mvcc::{EventBudget, EventKind, EventQuery, Joined, RangeRequest, ReadError, Reject, Span};

use super::clients::{Cluster, KEYS, lease_of};
use super::store::fault;

/// The create revision, mod revision, version and lease of a key.
type Pair = (Revision, Revision, i64, LeaseId);

/// Checks P1 to P3.
pub(super) fn check(cluster: &Cluster) -> Result<(), String> {
    for key in 0..KEYS {
        cluster.routes(key).into_iter().try_for_each(|group| check_reads(cluster, group, key))?;
        if cluster.exists(key) && lease_of(key).0 != 0 && cluster.lease().is_none() {
            return Err(format!("P3: key {key} outlives its lease"));
        }
    }
    cluster.successors.into_iter().flatten().try_for_each(|target| check_events(cluster, target))
}

fn check_reads(cluster: &Cluster, group: GroupId, key: usize) -> Result<(), String> {
    if cluster.is_queued(group, key) {
        return Ok(());
    }
    let view = match Joined::new(vec![cluster.store(group).view()], cluster.revision) {
        Err(ReadError::Reject(Reject::Moved)) if cluster.sources.contains(&group) => return Ok(()),
        view => view.map_err(|error| format!("P1: group {} serves no read: {error}", group.0))?,
    };
    // The past of a store that was never copied is the concern of the tests of `mvcc`.
    let first = if cluster.successors.is_some() { cluster.compacted.0.max(1) } else { cluster.revision.0 };
    for revision in (first..=cluster.revision.0).map(Revision) {
        let request = RangeRequest { key: cluster.names[key].clone(), revision, ..RangeRequest::default() };
        let pairs = mvcc::range(&view, &request).map_err(|error| format!("P1: a read at {revision} fails: {error}"))?;
        let found = pairs.result.kvs.first().map(|it| (it.create_revision, it.mod_revision, it.version, it.lease));
        let expected = pair_at(cluster, key, revision);
        if found != expected {
            return Err(format!("P1: group {} has {found:?} for key {key} at {revision}, not {expected:?}", group.0));
        }
    }
    Ok(())
}

fn pair_at(cluster: &Cluster, key: usize, at: Revision) -> Option<Pair> {
    cluster.history[key].range(..=at).fold(None, |before: Option<Pair>, (&revision, &exists)| {
        let (created, version) = before.map_or((revision, 0), |(created, _, version, _)| (created, version));
        exists.then_some((created, revision, version + 1, lease_of(key)))
    })
}

fn check_events(cluster: &Cluster, target: GroupId) -> Result<(), String> {
    let (store, floor) = (cluster.store(target), cluster.compacted);
    if store.state().compacted != floor {
        return Err(format!("P2: target {} is compacted at {}, not {floor}", target.0, store.state().compacted));
    }
    let query = EventQuery { span: Span::all(), from: floor.max(Revision(1)), prev_kv: false };
    let budget = EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
    let events =
        mvcc::events(&*store.view(), &query, budget).map_err(fault)?.changes.into_iter().flat_map(|it| it.events);
    let mut found: Vec<(Bytes, Revision, bool)> =
        events.map(|event| (event.kv.key, event.kv.mod_revision, event.kind == EventKind::Put)).collect();
    let of_key = |key: usize| {
        cluster.history[key]
            .range(floor..)
            .map(move |(revision, exists)| (cluster.names[key].clone(), *revision, *exists))
    };
    let mut expected: Vec<_> = (0..KEYS).filter(|key| cluster.owner(*key) == target).flat_map(of_key).collect();
    found.sort();
    expected.sort();
    if found == expected {
        Ok(())
    } else {
        Err(format!("P2: target {} has the events {found:?}, not {expected:?}", target.0))
    }
}
