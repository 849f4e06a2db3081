//! The `sinew.v1.Import` service, through which an importer fills a standby.
//!
//! Calls are authorized before they reach this service (`api::methods`), and steps again when they are applied.

use std::sync::Arc;

use api::mvccpb;
use api::mvccpb::event::EventType;
use api::sinew::v1 as pb;
use base::limits::{GRPC_OVERHEAD_BYTES, REQUEST_BYTES_MAX};
use base::{LeaseId, Revision};
use member::config::Config;
use member::convert;
use member::errors::Error;
use member::request::{Authorizer, Importer, RequestPath};
use member::state::MemberState;
use mvcc::{Import, ImportChanges, ImportCursor, ImportEvent, ImportLeases, KeyValue, LeaseGrant, Reject};
use tonic::{Request, Response, Status};

type StepResult = Result<Response<pb::ImportResponse>, Status>;

/// Serves `sinew.v1.Import`.
#[derive(Clone)]
pub(crate) struct ImportService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    importer: Arc<Importer>,
}

impl ImportService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            importer: Arc::clone(&path.importer),
        }
    }

    /// The largest request. It fits a full batch of changes, and the largest value that a client may write.
    pub(crate) fn request_bytes_max(config: &Config) -> usize {
        config.max_request_bytes.max(REQUEST_BYTES_MAX) + GRPC_OVERHEAD_BYTES
    }

    /// Executes the step in a request.
    async fn execute<M>(&self, request: Request<M>, step: fn(M) -> Result<Import, Error>) -> StepResult {
        let context = self.authorizer.context(&request);
        let ImportCursor { revision, events } = self.importer.execute(context, step(request.into_inner())?).await?;
        Ok(Response::new(pb::ImportResponse {
            header: self.state.header(revision),
            cursor: revision.0,
            offset: events,
        }))
    }

    async fn describe(&self, serializable: bool) -> Result<pb::ImportStatusResponse, Error> {
        let view = self.importer.view(serializable).await?;
        let import = mvcc::import_state(&*view)?;
        let finished = ImportCursor::after(mvcc::imported_revision(&*view)?.unwrap_or_default());
        let cursor = import.map_or(finished, |import| import.cursor);
        Ok(pb::ImportStatusResponse {
            header: self.state.current_header()?,
            importing: import.is_some(),
            cursor: cursor.revision.0,
            offset: cursor.events,
            auth_revision: import.map_or(0, |import| import.auth_revision),
            request_bytes_max: Self::request_bytes_max(&self.state.config) as u64,
        })
    }
}

#[tonic::async_trait]
impl pb::import_server::Import for ImportService {
    async fn status(
        &self,
        request: Request<pb::ImportStatusRequest>,
    ) -> Result<Response<pb::ImportStatusResponse>, Status> {
        Ok(Response::new(self.describe(request.get_ref().serializable).await?))
    }

    async fn changes(&self, request: Request<pb::ImportChangesRequest>) -> StepResult {
        self.execute(request, changes).await
    }

    async fn leases(&self, request: Request<pb::ImportLeasesRequest>) -> StepResult {
        self.execute(request, |request| {
            let grant = |lease: pb::ImportedLease| LeaseGrant { id: LeaseId(lease.id), ttl_s: lease.ttl };
            let (leases, removed) = (request.leases.into_iter().map(grant), request.removed.into_iter().map(LeaseId));
            Ok(Import::Leases(ImportLeases { leases: leases.collect(), removed: removed.collect() }))
        })
        .await
    }

    async fn users(&self, request: Request<pb::ImportUsersRequest>) -> StepResult {
        self.execute(request, |request| convert::import_users(request).map(Import::Users)).await
    }

    async fn finish(&self, request: Request<pb::ImportFinishRequest>) -> StepResult {
        self.execute(request, |request| Ok(Import::Finish(Revision(request.cursor)))).await
    }

    async fn export_users(
        &self,
        _: Request<pb::ExportUsersRequest>,
    ) -> Result<Response<pb::ImportUsersRequest>, Status> {
        let users = convert::stored_users(&*self.importer.view(false).await?).map_err(Error::from)?;
        Ok(Response::new(convert::users_request(users)))
    }
}

fn changes(request: pb::ImportChangesRequest) -> Result<Import, Error> {
    let events = request.events.into_iter().map(event).collect::<Result<Vec<_>, _>>()?;
    let from = ImportCursor { revision: Revision(request.after), events: request.offset };
    let through = Revision(request.through);
    let incomplete = events.iter().filter(|event| event.revision() > through).count();
    let earlier = if through == from.revision { from.events } else { 0 };
    let offset = u32::try_from(incomplete).ok().and_then(|incomplete| incomplete.checked_add(earlier));
    let to = ImportCursor { revision: through, events: offset.ok_or(Reject::ImportMalformed)? };
    Ok(Import::Changes(ImportChanges { from, to, events }))
}

fn event(wire: mvccpb::Event) -> Result<ImportEvent, Error> {
    let mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease } =
        wire.kv.ok_or_else(|| Error::invalid("sinew: malformed import: an event has no key"))?;
    let (create_revision, mod_revision, lease) = (Revision(create_revision), Revision(mod_revision), LeaseId(lease));
    match EventType::try_from(wire.r#type) {
        Ok(EventType::Put) => {
            Ok(ImportEvent::Put(KeyValue { key, create_revision, mod_revision, version, lease, value }))
        }
        Ok(EventType::Delete) => Ok(ImportEvent::Delete(key, mod_revision)),
        Err(_) => Err(Error::invalid(format!("sinew: malformed import: unknown event type {}", wire.r#type))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The end of a request whose events have these revisions.
    fn end(after: i64, offset: u32, through: i64, revisions: &[i64]) -> Option<(i64, u32)> {
        let event = |&mod_revision| mvccpb::Event {
            kv: Some(mvccpb::KeyValue { mod_revision, ..Default::default() }),
            ..Default::default()
        };
        let events = revisions.iter().map(event).collect();
        let Ok(Import::Changes(ImportChanges { to, .. })) =
            changes(pb::ImportChangesRequest { after, offset, through, events })
        else {
            return None;
        };
        Some((to.revision.0, to.events))
    }

    #[test]
    fn events_above_the_complete_revision_count_towards_the_offset() {
        assert_eq!(end(5, 0, 7, &[6, 7]), Some((7, 0)));
        assert_eq!(end(5, 3, 5, &[6, 6]), Some((5, 5)));
        assert_eq!(end(5, 3, 6, &[6, 7]), Some((6, 1)));
        assert_eq!(end(5, u32::MAX, 5, &[6]), None);
    }
}
