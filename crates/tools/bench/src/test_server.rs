//! The scripted server of the tests, as an [`Endpoint`].

use std::sync::Arc;

use fake_server::Reply;

use crate::client::Endpoint;

/// Starts a server as [`fake_server::start`] does.
pub(crate) async fn start(script: impl Fn(usize, &str) -> Reply + Send + Sync + 'static) -> Arc<Endpoint> {
    Arc::new(fake_server::start(script).await.parse().expect("a valid address"))
}
