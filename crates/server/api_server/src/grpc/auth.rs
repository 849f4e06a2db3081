//! `etcdserverpb.Auth`: users, roles, and tokens.
//!
//! Calls are authorized before they reach this service (`api::methods`). The exception is checked here: users may read
//! their own record and their own roles.

use std::sync::Arc;

use api::authpb::permission::Type;
use api::{authpb, etcdserverpb as pb};
use member::access::password::decode_hash;
use member::convert;
use member::errors::Error;
use member::request::{Authenticator, Authorizer, RequestPath};
use member::state::MemberState;
use mvcc::{AuthChange, Need, Reject, Secret};
use tonic::{Request, Response, Status};

type CallResult<M> = Result<Response<M>, Status>;
type Header = Option<pb::ResponseHeader>;

/// Serves `etcdserverpb.Auth`.
#[derive(Clone)]
pub(crate) struct AuthService {
    state: Arc<MemberState>,
    authorizer: Arc<Authorizer>,
    authenticator: Arc<Authenticator>,
}

impl AuthService {
    pub(crate) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            authorizer: Arc::clone(&path.authorizer),
            authenticator: Arc::clone(&path.authenticator),
        }
    }

    /// Proposes the change in the request.
    async fn change<M>(&self, request: Request<M>, change: impl FnOnce(M) -> AuthChange) -> Result<Header, Status> {
        let context = self.authorizer.context(&request);
        let revision = self.authenticator.change(&context, change(request.into_inner())).await?;
        Ok(self.state.header(revision))
    }
}

/// The permission that is reported for the root role, as in etcd.
fn everything() -> authpb::Permission {
    authpb::Permission { perm_type: Type::Readwrite as i32, range_end: vec![0].into(), ..Default::default() }
}

#[tonic::async_trait]
impl pb::auth_server::Auth for AuthService {
    async fn authenticate(&self, request: Request<pb::AuthenticateRequest>) -> CallResult<pb::AuthenticateResponse> {
        let context = self.authorizer.context(&request);
        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let token = self.authenticator.authenticate(&context, name, password).await?;
        Ok(Response::new(pb::AuthenticateResponse { header: self.state.current_header()?, token }))
    }

    async fn auth_status(&self, _: Request<pb::AuthStatusRequest>) -> CallResult<pb::AuthStatusResponse> {
        let (enabled, auth_revision) = self.authenticator.status().await?;
        Ok(Response::new(pb::AuthStatusResponse { header: self.state.current_header()?, enabled, auth_revision }))
    }

    async fn auth_enable(&self, request: Request<pb::AuthEnableRequest>) -> CallResult<pb::AuthEnableResponse> {
        let header = self.change(request, |_| AuthChange::Enable).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(&self, request: Request<pb::AuthDisableRequest>) -> CallResult<pb::AuthDisableResponse> {
        let header = self.change(request, |_| AuthChange::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn user_add(&self, request: Request<pb::AuthUserAddRequest>) -> CallResult<pb::AuthUserAddResponse> {
        let context = self.authorizer.context(&request);
        let pb::AuthUserAddRequest { name, password, options, hashed_password } = request.into_inner();
        if name.is_empty() {
            return Err(Error::Rejected(Reject::UserEmpty).into());
        }
        let password = match options.is_some_and(|options| options.no_password) {
            true => None,
            false if password.is_empty() && !hashed_password.is_empty() => Some(decode_hash(&hashed_password)?),
            false => Some(self.authenticator.hash_password(password).await?),
        };
        let revision = self.authenticator.change(&context, AuthChange::UserAdd(name, password)).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header: self.state.header(revision) }))
    }

    async fn user_get(&self, request: Request<pb::AuthUserGetRequest>) -> CallResult<pb::AuthUserGetResponse> {
        let context = self.authorizer.context(&request);
        let name = request.into_inner().name;
        let (auth, caller) = self.authenticator.latest(&context).await?;
        if caller.is_none_or(|caller| caller.user != name) {
            self.authorizer.check(&context, &[Need::Root])?;
        }
        let user = auth.user(&name).ok_or(Error::Rejected(Reject::UserNotFound))?;
        let roles = user.roles.iter().cloned().collect();
        Ok(Response::new(pb::AuthUserGetResponse { header: self.state.current_header()?, roles }))
    }

    async fn user_list(&self, request: Request<pb::AuthUserListRequest>) -> CallResult<pb::AuthUserListResponse> {
        let (auth, _) = self.authenticator.latest(&self.authorizer.context(&request)).await?;
        let users = auth.users().map(str::to_owned).collect();
        Ok(Response::new(pb::AuthUserListResponse { header: self.state.current_header()?, users }))
    }

    async fn user_delete(&self, request: Request<pb::AuthUserDeleteRequest>) -> CallResult<pb::AuthUserDeleteResponse> {
        let header = self.change(request, |user| AuthChange::UserDelete(user.name)).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> CallResult<pb::AuthUserChangePasswordResponse> {
        let context = self.authorizer.context(&request);
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request.into_inner();
        let hash = match password.is_empty() {
            // With neither a password nor a hash, password authentication is disabled for the user, as in etcd.
            true if hashed_password.is_empty() => Secret::default(),
            true => decode_hash(&hashed_password)?,
            false => self.authenticator.hash_password(password).await?,
        };
        let revision = self.authenticator.change(&context, AuthChange::UserPassword(name, hash)).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header: self.state.header(revision) }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> CallResult<pb::AuthUserGrantRoleResponse> {
        let header = self.change(request, |grant| AuthChange::UserGrant(grant.user, grant.role)).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> CallResult<pb::AuthUserRevokeRoleResponse> {
        let header = self.change(request, |revoke| AuthChange::UserRevoke(revoke.name, revoke.role)).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(&self, request: Request<pb::AuthRoleAddRequest>) -> CallResult<pb::AuthRoleAddResponse> {
        let header = self.change(request, |role| AuthChange::RoleAdd(role.name)).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(&self, request: Request<pb::AuthRoleGetRequest>) -> CallResult<pb::AuthRoleGetResponse> {
        let context = self.authorizer.context(&request);
        let name = request.into_inner().role;
        let (auth, caller) = self.authenticator.latest(&context).await?;
        let user = caller.as_ref().and_then(|caller| auth.user(&caller.user));
        if user.is_none_or(|user| !user.roles.contains(&name)) {
            self.authorizer.check(&context, &[Need::Root])?;
        }
        let role = auth.role(&name).ok_or(Error::Rejected(Reject::RoleNotFound))?;
        let perm = if name == mvcc::ROOT { vec![everything()] } else { role.iter().map(convert::permission).collect() };
        Ok(Response::new(pb::AuthRoleGetResponse { header: self.state.current_header()?, perm }))
    }

    async fn role_list(&self, request: Request<pb::AuthRoleListRequest>) -> CallResult<pb::AuthRoleListResponse> {
        let (auth, _) = self.authenticator.latest(&self.authorizer.context(&request)).await?;
        let roles = auth.roles().map(str::to_owned).collect();
        Ok(Response::new(pb::AuthRoleListResponse { header: self.state.current_header()?, roles }))
    }

    async fn role_delete(&self, request: Request<pb::AuthRoleDeleteRequest>) -> CallResult<pb::AuthRoleDeleteResponse> {
        let header = self.change(request, |role| AuthChange::RoleDelete(role.role)).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> CallResult<pb::AuthRoleGrantPermissionResponse> {
        let context = self.authorizer.context(&request);
        let pb::AuthRoleGrantPermissionRequest { name, perm } = request.into_inner();
        let perm = perm.ok_or_else(|| Status::invalid_argument("etcdserver: permission not given"))?;
        if Type::try_from(perm.perm_type).is_err() {
            return Err(Error::Rejected(Reject::InvalidAuthManagement).into());
        }
        let revision =
            self.authenticator.change(&context, AuthChange::RoleGrant(name, convert::granted_permission(perm))).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse { header: self.state.header(revision) }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> CallResult<pb::AuthRoleRevokePermissionResponse> {
        let revoke =
            |role: pb::AuthRoleRevokePermissionRequest| AuthChange::RoleRevoke(role.role, role.key, role.range_end);
        let header = self.change(request, revoke).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse { header }))
    }
}
