//! Checks that the target is a copy of the source, before anything is imported.
//!
//! A snapshot of etcd does not name its cluster, so the check compares data at the target's cursor. The last change is
//! the best evidence, since it also distinguishes clusters that were restored from one snapshot.

use api::etcdserverpb::RangeRequest;
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use connect::follow::revision_of;
use connect::server_error::ServerError;

use crate::quote::quoted;
use crate::store::{Error, Pages, Store, compacted};

/// The number of events at the cursor that are compared.
const EVENTS_MAX: usize = 8;

/// `events` are the first that the source's watch from `cursor` delivered; there may be none.
pub(super) async fn check(source: &Store, target: &Store, cursor: i64, events: &[Event]) -> Result<(), Error> {
    let mut has_put = false;
    for event in events.iter().take_while(|event| revision_of(event) == cursor).take(EVENTS_MAX) {
        let Some(pair) = &event.kv else { continue };
        let expected = Some(pair).filter(|_| event.r#type() == EventType::Put);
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
