//! Requests for leases and locks, and writes that a lock fences.

use std::time::Duration;

use api::etcdserverpb::lease_client::LeaseClient;
use api::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest};
use api::v3lockpb::lock_client::LockClient;
use api::v3lockpb::{LockRequest, UnlockRequest};
use tonic::{Code, Request, Status};

use crate::support::client::{Client, put_request, revision, with_metadata};
use crate::support::scenario::eventually;

impl Client {
    pub(crate) fn leases(&self) -> LeaseClient<tonic::transport::Channel> {
        LeaseClient::new(self.channel())
    }

    pub(crate) async fn grant(&self, ttl: i64) -> Result<i64, Status> {
        let granted = self.leases().lease_grant(LeaseGrantRequest { id: 0, ttl }).await?.into_inner();
        assert_eq!(granted.ttl, ttl);
        Ok(granted.id)
    }

    pub(crate) async fn put_leased(&self, key: &str, lease: i64) -> i64 {
        let request = PutRequest { lease, ..put_request(key, "v") };
        revision(self.put_request(request).await.expect("a put with a lease").header.as_ref())
    }

    /// Renews once; the seconds the lease has.
    pub(crate) async fn keep_alive(&self, id: i64) -> Result<i64, Status> {
        let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
        let mut responses = self.leases().lease_keep_alive(requests).await?.into_inner();
        let response = tokio::time::timeout(Duration::from_secs(12), responses.message()).await;
        let response = response.map_err(|_| Status::deadline_exceeded("no answer"))??;
        response.map(|response| response.ttl).ok_or_else(|| Status::unavailable("the stream ended"))
    }

    pub(crate) async fn lock(&self, name: &str, lease: i64) -> Result<(String, i64), Status> {
        let request = LockRequest { name: name.to_owned().into(), lease };
        let response = LockClient::new(self.channel()).lock(request).await?;
        let key = String::from_utf8(response.get_ref().key.to_vec()).expect("the key of a lock is text");
        // The reference tells no token: it has to be read.
        let token = match response.metadata().get("sinew-fence-token") {
            Some(token) => token.to_str().ok().and_then(|token| token.parse().ok()).expect("a number"),
            None => self.get(&key).await?.kvs.first().ok_or_else(|| Status::aborted("lost"))?.create_revision,
        };
        Ok((key, token))
    }

    pub(crate) async fn unlock(&self, key: &str) -> Result<(), Status> {
        let request = UnlockRequest { key: key.to_owned().into() };
        LockClient::new(self.channel()).unlock(request).await.map(drop)
    }
}

pub(crate) fn fenced<M>(message: M, key: &str, token: i64) -> Request<M> {
    with_metadata("sinew-fence", &format!("{key}={token}"), message)
}

/// The status of a put under a fence that does not hold.
pub(crate) async fn lose_fence(client: &Client, key: &str) -> Status {
    eventually("a fenced put is rejected", || async {
        let status = client.kv().put(fenced(put_request(key, "v"), key, 1)).await.expect_err("the fence does not hold");
        if status.code() == Code::FailedPrecondition { Ok(status) } else { Err(status.to_string()) }
    })
    .await
}
