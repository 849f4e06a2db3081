//! The authentication token sent with every request.
//!
//! Invariant: all connections to a service send the most recent token. [`crate::side`] authenticates before each phase,
//! because idle tokens expire.

use std::fmt;
use std::sync::Arc;

use api::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use connect::identity::Identity;
use connect::server_error::AUTH_NOT_ENABLED;
use http::HeaderValue;
use parking_lot::RwLock;
use prost::Message as _;

use super::{Call, CallError, Caller, Channel, Endpoint, framed};

/// The token for an endpoint; empty if authentication is not used.
#[derive(Clone, Default)]
pub(crate) struct Token(Arc<RwLock<Option<HeaderValue>>>);

impl fmt::Debug for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Token")
    }
}

impl Token {
    pub(crate) fn get(&self) -> Option<HeaderValue> {
        self.0.read().clone()
    }

    pub(crate) fn set(&self, token: Option<HeaderValue>) {
        *self.0.write() = token;
    }
}

/// Obtains a token for `identity` and uses it for all later requests to `endpoints`.
///
/// # Errors
/// Fails if the password is wrong or the service does not respond.
pub(crate) async fn authenticate(endpoints: &[Arc<Endpoint>], identity: &Identity) -> Result<(), String> {
    let token = match identity {
        Identity::Anonymous => return Ok(()),
        Identity::Token(token) => Some(token.clone()),
        Identity::Password { name, password } => {
            let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
            request_token(endpoints, &request).await?
        }
    };
    // Not marked as sensitive, so that HTTP/2 can index it: etcd's clients also send it once per connection.
    let token = token.map(|token| HeaderValue::from_str(&token)).transpose();
    let token = token.map_err(|_| "the token is not printable text".to_owned())?;
    endpoints.iter().for_each(|endpoint| endpoint.token.set(token.clone()));
    Ok(())
}

/// Requests a token from the first reachable endpoint.
async fn request_token(endpoints: &[Arc<Endpoint>], request: &AuthenticateRequest) -> Result<Option<String>, String> {
    let mut unreachable = Vec::new();
    for (home, endpoint) in endpoints.iter().enumerate() {
        let channel = match Channel::connect(endpoints, home).await {
            Ok(channel) => channel,
            Err(error) => {
                unreachable.push(error.to_string());
                continue;
            }
        };
        return match Caller::new(&channel).call(Call::Authenticate, framed(request)).await {
            Ok(response) => {
                let response = AuthenticateResponse::decode(response);
                response
                    .map(|response| Some(response.token))
                    .map_err(|error| format!("{}: {error}", endpoint.address()))
            }
            // A gateway is not connected until the first call.
            Err(error @ CallError::Connect(_)) => {
                unreachable.push(error.to_string());
                continue;
            }
            // Credentials are harmless if authentication is disabled.
            Err(CallError::Status(_, message)) if message == AUTH_NOT_ENABLED => Ok(None),
            Err(error) => Err(format!("{}: {error}", endpoint.address())),
        };
    }
    Err(unreachable.join("; "))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::test_server::start;
    use fake_server::Reply;

    /// The token that is sent after the server gives this reply to `Authenticate`.
    fn got(reply: Reply) -> Result<Option<String>, String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let endpoints = [start(move |_, _| reply.clone()).await];
            let identity = Identity::Password { name: "alice".to_owned(), password: "secret".to_owned() };
            let result = tokio::time::timeout(Duration::from_secs(20), authenticate(&endpoints, &identity)).await;
            result.expect("an answer")?;
            Ok(endpoints[0].token.get().map(|token| token.to_str().expect("text").to_owned()))
        })
    }

    #[test]
    fn a_password_becomes_a_token_if_authentication_is_enabled() {
        let response = AuthenticateResponse { token: "a.b".to_owned(), ..Default::default() };
        assert_eq!(got(Reply::Message(response.encode_to_vec())), Ok(Some("a.b".to_owned())));
        assert_eq!(got(Reply::HeadersOnly("9", AUTH_NOT_ENABLED)), Ok(None));
        let refused = got(Reply::HeadersOnly("3", "etcdserver: authentication failed"));
        assert!(refused.is_err_and(|reason| reason.contains("authentication failed")));
    }
}
