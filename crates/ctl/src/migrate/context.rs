//! What all steps of a migration use.

use std::cell::{Cell, RefCell};
use std::io::Write;

use api::sinew::v1::{ImportStatusResponse, ReplicationStatusRequest, ReplicationStatusResponse};
use tonic::Code;

use crate::snapshot::SnapshotFiles;
use crate::store::{Error, Store};

/// The two clusters, and the means to read snapshots and to report progress.
pub(super) struct Context<'a> {
    pub(super) source: Store,
    pub(super) target: Store,
    pub(super) snapshots: &'static dyn SnapshotFiles,
    /// The last complete revision of the target, as far as this process knows.
    pub(super) cursor: Cell<i64>,
    /// Standard error, which concurrent steps share.
    pub(super) err: RefCell<&'a mut dyn Write>,
}

impl Context<'_> {
    /// The state of the target's import.
    pub(super) async fn status(&self) -> Result<ImportStatusResponse, Error> {
        status(&self.target).await
    }

    /// Prints a line of progress.
    pub(super) fn report(&self, line: &str) -> Result<(), Error> {
        Ok(writeln!(self.err.borrow_mut(), "{line}")?)
    }
}

/// The lag and the fence of a cluster. etcd and earlier releases have neither.
pub(super) async fn replication_status(store: &Store) -> Result<ReplicationStatusResponse, Error> {
    match store.call(ReplicationStatusRequest {}).await {
        Err(error) if error.code() == Some(Code::Unimplemented) => Ok(ReplicationStatusResponse::default()),
        response => response,
    }
}

/// The state of the import of `target`. Fails unless it is a standby or was one.
pub(super) async fn status(target: &Store) -> Result<ImportStatusResponse, Error> {
    match target.import_status().await? {
        Some(status) if status.importing || status.cursor > 0 => Ok(status),
        Some(_) => Err(Error::fatal(
            "the target is not a standby, so it cannot import. Check --endpoints, or create the target with \
             `sinew snapshot restore --standby`"
                .to_owned(),
        )),
        None => Err(Error::fatal(
            "the target is etcd or an older release of Sinew, so it cannot import. --endpoints must name the standby, \
             and --from the source"
                .to_owned(),
        )),
    }
}
