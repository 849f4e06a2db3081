//! Creates users and roles, and sends requests as a user.

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use api::etcdserverpb::auth_client::AuthClient;
use api::etcdserverpb::lease_client::LeaseClient;
use tonic::Status;
use tonic::transport::Channel;

use crate::support::client::{Client, get_request, put_request, with_metadata};

pub(crate) const DENIED: &str = "etcdserver: permission denied";

/// Prepares users before they count. Each has its name as password.
pub(crate) struct Admin(AuthClient<Channel>);

impl Admin {
    pub(crate) fn new(channel: Channel) -> Self {
        Self(AuthClient::new(channel))
    }

    /// A user; with a role of the same name if it may do something with a range of keys.
    pub(crate) async fn add_user(&mut self, name: &str, permission: Option<(Type, &str, &str)>) {
        let text = || name.to_owned();
        let add = pb::AuthUserAddRequest { name: text(), password: text(), ..Default::default() };
        self.0.user_add(add).await.expect("a user");
        let Some((kind, key, range_end)) = permission else { return };
        self.0.role_add(pb::AuthRoleAddRequest { name: text() }).await.expect("a role");
        let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
        let perm = Some(Permission { perm_type: kind as i32, key, range_end });
        let allow = pb::AuthRoleGrantPermissionRequest { name: text(), perm };
        self.0.role_grant_permission(allow).await.expect("a permission");
        self.0.user_grant_role(pb::AuthUserGrantRoleRequest { user: text(), role: text() }).await.expect("granted");
    }

    /// From now on users count.
    pub(crate) async fn enable(&mut self) {
        self.add_user("root", None).await;
        let root = || "root".to_owned();
        self.0.user_grant_role(pb::AuthUserGrantRoleRequest { user: root(), role: root() }).await.expect("granted");
        self.0.auth_enable(pb::AuthEnableRequest {}).await.expect("enabled");
    }
}

/// A token for a user whose password is its name.
pub(crate) async fn sign_in(channel: Channel, name: &str) -> Result<String, Status> {
    sign_in_with(channel, name, name.to_owned()).await
}

pub(crate) async fn sign_in_with(channel: Channel, name: &str, password: String) -> Result<String, Status> {
    let credentials = pb::AuthenticateRequest { name: name.to_owned(), password };
    AuthClient::new(channel).authenticate(credentials).await.map(|response| response.into_inner().token)
}

pub(crate) fn with<M>(token: &str, message: M) -> tonic::Request<M> {
    with_metadata("token", token, message)
}

/// A user at one member.
pub(crate) struct Session {
    pub(crate) client: Client,
    pub(crate) token: String,
}

impl Session {
    pub(crate) async fn new(client: Client, user: &str) -> Self {
        Self { token: sign_in(client.channel(), user).await.expect("a token"), client }
    }

    pub(crate) async fn grant(&self) -> i64 {
        let request = with(&self.token, pb::LeaseGrantRequest { id: 0, ttl: 600 });
        LeaseClient::new(self.client.channel()).lease_grant(request).await.expect("a lease").into_inner().id
    }

    pub(crate) async fn attach(&self, key: &str, lease: i64) -> Result<(), Status> {
        self.client.kv().put(with(&self.token, pb::PutRequest { lease, ..put_request(key, "v") })).await.map(drop)
    }

    pub(crate) async fn revoke(&self, id: i64) -> Result<(), Status> {
        let request = with(&self.token, pb::LeaseRevokeRequest { id });
        LeaseClient::new(self.client.channel()).lease_revoke(request).await.map(drop)
    }

    pub(crate) async fn renew(&self, id: i64) -> Result<(), Status> {
        let requests = with(&self.token, tokio_stream::once(pb::LeaseKeepAliveRequest { id }));
        let response = self.client.leases().lease_keep_alive(requests).await?.into_inner().message().await?;
        assert!(response.is_some_and(|response| response.ttl > 0));
        Ok(())
    }

    pub(crate) async fn attached(&self, id: i64) -> Result<Vec<bytes::Bytes>, Status> {
        let request = with(&self.token, pb::LeaseTimeToLiveRequest { id, keys: true });
        Ok(self.client.leases().lease_time_to_live(request).await?.into_inner().keys)
    }

    pub(crate) async fn list(&self) -> Result<(), Status> {
        self.client.leases().lease_leases(with(&self.token, pb::LeaseLeasesRequest {})).await.map(drop)
    }

    pub(crate) async fn sees(&self, key: &str) -> bool {
        self.client.kv().range(with(&self.token, get_request(key))).await.expect("a read").into_inner().count == 1
    }
}
