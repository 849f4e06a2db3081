//! Reads the users and roles of a [`Store`]. etcd's API reveals everything except password hashes, which are exported
//! by Sinew, and otherwise read from a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;

use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserGetRequest, AuthUserListRequest,
    AuthenticateRequest, SnapshotRequest,
};
use api::sinew::v1::{ExportUsersRequest, ImportUsersRequest};
use bytes::Bytes;
use connect::server_error::ServerError;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::task::spawn_blocking;
use tonic::Code;

use super::{Error, Link, Store};
use crate::scratch::Scratch;
use crate::snapshot::SnapshotFiles;

/// Requests for users or roles in flight.
const REQUESTS_MAX: usize = 32;
/// This role permits everything, and servers differ in which permissions they report for it.
const ROOT_ROLE: &str = "root";

/// Identifies a state of the users and roles. etcd does not increase the revision when authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AuthVersion {
    pub(crate) revision: u64,
    pub(crate) is_enabled: bool,
}

/// The users and roles.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Users {
    /// The roles of each user.
    pub(crate) users: BTreeMap<String, BTreeSet<String>>,
    /// The permissions of each role: key, range end and type.
    pub(crate) roles: BTreeMap<String, BTreeSet<(Bytes, Bytes, i32)>>,
}

impl Store {
    /// `None` for etcd 3.4, which lacks the call.
    pub(crate) async fn auth_version(&self) -> Result<Option<AuthVersion>, Error> {
        match self.call(AuthStatusRequest {}).await {
            Ok(status) => Ok(Some(AuthVersion { revision: status.auth_revision, is_enabled: status.enabled })),
            Err(error) if error.code() == Some(Code::Unimplemented) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether authentication is enabled.
    pub(crate) async fn is_auth_enabled(&self) -> Result<bool, Error> {
        if let Some(version) = self.auth_version().await? {
            return Ok(version.is_enabled);
        }
        if self.link().await?.session.has_token() {
            return Ok(true);
        }
        // etcd 3.4 reveals it only to a client that tries to authenticate. No user has the empty name.
        match self.call(AuthenticateRequest::default()).await {
            Err(error) if error.is(ServerError::AuthNotEnabled) => Ok(false),
            Err(error) if error.code() != Some(Code::InvalidArgument) => Err(error),
            Ok(_) | Err(_) => Ok(true),
        }
    }

    /// Reads the users and roles one by one, so concurrent changes may be included in part.
    pub(crate) async fn users(&self) -> Result<Users, Error> {
        let (users, roles) = tokio::try_join!(self.call(AuthUserListRequest {}), self.call(AuthRoleListRequest {}))?;
        let users = read_each(users.users, async |name| {
            Ok(self.call(AuthUserGetRequest { name }).await?.roles.into_iter().collect())
        });
        let roles = read_each(roles.roles, async |role| {
            if role == ROOT_ROLE {
                return Ok(BTreeSet::new());
            }
            let permissions = self.call(AuthRoleGetRequest { role }).await?.perm.into_iter();
            Ok(permissions.map(|permission| (permission.key, permission.range_end, permission.perm_type)).collect())
        });
        let (users, roles) = tokio::try_join!(users, roles)?;
        Ok(Users { users, roles })
    }

    /// The users with their password hashes, and the roles. `None` for etcd and for a source before release 0.5.
    pub(crate) async fn exported_users(&self) -> Result<Option<ImportUsersRequest>, Error> {
        match self.call(ExportUsersRequest {}).await {
            Err(error) if error.code() == Some(Code::Unimplemented) => Ok(None),
            users => users.map(Some),
        }
    }

    /// Downloads a snapshot, which is as large as the database, and reads its users with their password hashes.
    pub(crate) async fn saved_users(&self, snapshots: &'static dyn SnapshotFiles) -> Result<ImportUsersRequest, Error> {
        let scratch = Scratch::temporary()?;
        let file = scratch.path().join("users.snap");
        self.with_link(async |link| {
            // A member's snapshot has only what that member has applied.
            self.revision_at(link).await?;
            download(link, &file).await
        })
        .await?;
        // Verifying a large file on this thread would make the concurrent requests time out.
        let users = spawn_blocking(move || snapshots.users(&file)).await;
        Ok(users.expect("reading a snapshot does not panic")?)
    }
}

async fn download(link: &Link, path: &std::path::Path) -> Result<(), Error> {
    let unwritable = |error| {
        Error::fatal(format!(
            "cannot save a snapshot of {} in {}: {error}; set TMPDIR to a directory with enough disk space",
            link.name,
            std::env::temp_dir().display()
        ))
    };
    let mut file = connect::private_files::create(path).map_err(unwritable)?;
    let (channel, request) = link.session.prepare(SnapshotRequest {});
    // Preparing a snapshot may take longer than the command timeout. Pings detect a member that has failed.
    let response = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX).snapshot(request).await;
    let mut chunks = response.map_err(|status| link.error(status))?.into_inner();
    while let Some(chunk) = chunks.message().await.map_err(|status| link.error(status))? {
        file.write_all(&chunk.blob).map_err(unwritable)?;
    }
    Ok(())
}

/// Reads a user or role for each name, and omits those that were deleted meanwhile.
async fn read_each<T>(
    names: Vec<String>,
    read: impl AsyncFn(String) -> Result<T, Error>,
) -> Result<BTreeMap<String, T>, Error> {
    let requests = stream::iter(names).map(async |name| match read(name.clone()).await {
        Ok(found) => Ok(Some((name, found))),
        Err(error) if error.code() == Some(Code::FailedPrecondition) => Ok(None),
        Err(error) => Err(error),
    });
    let found: Vec<_> = requests.buffer_unordered(REQUESTS_MAX).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}
