//! Checks that the target is a copy of the source, before anything is imported.
//!
//! A snapshot does not name its cluster, so the check compares data at the target's cursor. The last change is the best
//! evidence, since it also distinguishes clusters that were restored from one snapshot. After the first check that
//! succeeds, the target stores the source's history ID, and no other history is accepted even if its data match.

use api::etcdserverpb::RangeRequest;
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use base::HistoryId;
use connect::follow::revision_of;
use connect::server_error::ServerError;

use super::context::Context;
use super::monitor::Monitor;
use crate::quote::quoted;
use crate::store::{Error, Pages, Store, compacted};

/// The number of events at the cursor that are compared.
const EVENTS_MAX: usize = 8;

/// Begins an attempt: reads the history IDs of both clusters, and fails if the target follows another history.
pub(super) async fn identify(context: &Context<'_>) -> Result<(), Error> {
    context.histories.set(context.read_histories().await?);
    if let Some(pinned) = pinned(context.target).await? {
        check_history(pinned, context.histories.get().source)?;
        context.monitor.confirm();
    }
    Ok(())
}

/// The history that the target follows, if it has stored one.
pub(super) async fn pinned(target: &Store) -> Result<Option<HistoryId>, Error> {
    Ok(HistoryId::new(target.replication_status().await?.source_history_id))
}

/// Binds the target to the history of a source whose data it has matched. Fails if it follows another one.
pub(super) async fn pin(target: &Store, monitor: &Monitor<'_>, source: Option<HistoryId>) -> Result<(), Error> {
    monitor.confirm();
    let Some(history) = source else { return Ok(()) };
    let mut stored = pinned(target).await?;
    if stored.is_none() {
        monitor.report_source(history).await?;
        // Another process may have been first.
        stored = pinned(target).await?;
    }
    stored.map_or(Ok(()), |pinned| check_history(pinned, source))
}

/// Fails unless the source has the history that the target follows.
pub(super) fn check_history(pinned: HistoryId, source: Option<HistoryId>) -> Result<(), Error> {
    if source == Some(pinned) {
        return Ok(());
    }
    let found = source.map_or_else(|| "none".to_owned(), |history| history.to_string());
    Err(Error::fatal(format!(
        "the target is not a copy of this source: it follows the history ID {pinned}, and the source has {found}. \
         Check --from and --endpoints. If the source was reinstalled, restored or recovered, the target may have data \
         that it lacks: either open the target with `sinew migrate --finish --force`, or restore it from a snapshot of \
         this source with `sinew snapshot restore --standby`"
    )))
}

/// The error if the target is beyond the latest revision of the source, and no planned switch explains that.
pub(super) fn ahead(cursor: i64, latest: i64) -> Error {
    mismatch(&format!(
        "it is at revision {cursor}, and the source only at {latest} (if `sinew migrate --finish --force` was \
         interrupted, repeat that instead)"
    ))
}

/// `events` are the first that the source's watch from `cursor` delivered; there may be none.
pub(super) async fn check(source: &Store, target: &Store, cursor: i64, events: &[Event]) -> Result<(), Error> {
    let mut has_put = false;
    for event in events.iter().take_while(|event| revision_of(event) == cursor).take(EVENTS_MAX) {
        let Some(pair) = &event.kv else { continue };
        let expected = (event.r#type() == EventType::Put).then_some(pair);
        let read = RangeRequest { key: pair.key.clone(), revision: cursor, ..RangeRequest::default() };
        if target.call(read).await?.kvs.first() != expected {
            return Err(mismatch(&format!("the key {} differs at revision {cursor}", quoted(&pair.key))));
        }
        has_put |= expected.is_some();
    }
    if has_put {
        return Ok(());
    }
    // This takes longer, because both stores count their keys.
    let (mut original, mut copy) = (Pages::new(source, cursor), Pages::new(target, cursor));
    let (read, copied) = tokio::join!(original.fill(), copy.fill());
    read.map_err(|error| if error.is(ServerError::Compacted) { compacted(source, cursor) } else { error })?;
    copied?;
    if original.total != copy.total || original.keys.iter().zip(&copy.keys).any(|(one, other)| one != other) {
        return Err(mismatch(&format!("their keys differ at revision {cursor}")));
    }
    Ok(())
}

/// The error if the target is not a copy of the source.
pub(super) fn mismatch(evidence: &str) -> Error {
    Error::fatal(format!(
        "the target is not a copy of this source: {evidence}. Check --from and --endpoints, or restore the target from \
         a snapshot of this source with `sinew snapshot restore --standby`"
    ))
}
