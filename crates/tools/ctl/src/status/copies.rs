//! The parts of `sinew status` about backups, the lag of a standby, and the fence.

use api::sinew::v1::{CopyProgress, ReplicationStatusRequest, ReplicationStatusResponse};
use connect::Client;
use connect::client::Kind;
use connect::server_error::ServerError;
use serde_json::{Value, json};

use crate::print::{Object, lag};
use crate::quote::printable;

/// etcd and earlier releases have none of these.
pub(super) async fn fetch(client: &Client) -> Result<ReplicationStatusResponse, String> {
    match client.call(Kind::Read, ReplicationStatusRequest::default()).await {
        Err(failure) if failure.server_error() == Some(ServerError::Unimplemented) => Ok(Default::default()),
        response => response.map_err(|failure| failure.reason()),
    }
}

/// The titles and lines that the report has for them.
pub(super) fn sections(status: &ReplicationStatusResponse) -> impl Iterator<Item = (&'static str, Vec<String>)> {
    let standby = status.standby.iter().map(|standby| match standby.revision {
        0 => "unknown: `sinew migrate` has not caught up yet".to_owned(),
        _ => format!("{} behind the source", lag(standby.lag_ms)),
    });
    let backups = status.backups.iter().map(|backup| match (printable(&backup.archive), backup.revision) {
        // The archive may have the backups of a lost cluster.
        (archive, 0) if !backup.failure.is_empty() => format!("{archive}: this cluster is not backed up there"),
        (archive, 0) => format!("{archive}: nothing is restorable yet"),
        (archive, revision) => format!("{archive}: restorable up to revision {revision}, {} ago", lag(backup.lag_ms)),
    });
    let sections: [(_, Vec<_>); 2] = [("Import lag", standby.collect()), ("Backups", backups.collect())];
    sections.into_iter().filter(|(_, lines)| !lines.is_empty())
}

pub(super) fn add_json(object: &mut Object, status: &ReplicationStatusResponse) {
    let backup = |it: &CopyProgress| json!({ "archive": it.archive, "revision": it.revision, "lag_ms": it.lag_ms });
    let backups: Value = status.backups.iter().map(backup).collect();
    object.raw("backups", (!status.backups.is_empty()).then(|| backups.to_string()));
    let reported = status.standby.as_ref().filter(|standby| standby.revision > 0);
    object.raw("standby_lag_ms", reported.map(|standby| standby.lag_ms.to_string()));
    object.raw("fenced_for", (status.fenced_for != 0).then(|| format!("\"{:x}\"", status.fenced_for)));
}
