//! The token that goes with every request to a service where users count.
//!
//! Invariant: all connections of a service send the token that was got last. [`crate::side`] gets one before each
//! phase, because a service forgets those that nobody has used for a while.

use std::fmt;
use std::sync::Arc;

use api::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use connect::client::NOBODY_IS_ASKED;
use connect::identity::Identity;
use http::HeaderValue;
use parking_lot::RwLock;
use prost::Message as _;

use super::{Call, CallError, Caller, Channel, Endpoint, framed};

/// What an endpoint is sent; empty where nobody is asked for a user.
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

/// Trades the identity for a token that these endpoints are sent from now on.
///
/// # Errors
/// A sentence for the user: a wrong password, a service that does not answer.
pub(crate) async fn sign_in(endpoints: &[Arc<Endpoint>], identity: &Identity) -> Result<(), String> {
    let token = match identity {
        Identity::Anonymous => return Ok(()),
        Identity::Token(token) => Some(token.clone()),
        Identity::Password { name, password } => {
            let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
            authenticate(endpoints, &request).await?
        }
    };
    // Not marked as sensitive: clients of etcd send it once for a connection and refer to it afterwards.
    let token = token.map(|token| HeaderValue::from_str(&token)).transpose();
    let token = token.map_err(|_| "the token is not printable text".to_owned())?;
    endpoints.iter().for_each(|endpoint| endpoint.token.set(token.clone()));
    Ok(())
}

/// Asks the first endpoint that can be reached.
async fn authenticate(endpoints: &[Arc<Endpoint>], request: &AuthenticateRequest) -> Result<Option<String>, String> {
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
            Ok(answer) => {
                let answer = AuthenticateResponse::decode(answer);
                answer.map(|answer| Some(answer.token)).map_err(|error| format!("{}: {error}", endpoint.address()))
            }
            // A name does no harm where nobody asks for it.
            Err(CallError::Status(_, message)) if message == NOBODY_IS_ASKED => Ok(None),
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

    /// What is sent to a service that answers the sign-in like this.
    fn got(reply: Reply) -> Result<Option<String>, String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            let endpoints = [start(move |_, _| reply.clone()).await];
            let identity = Identity::Password { name: "alice".to_owned(), password: "secret".to_owned() };
            let signed = tokio::time::timeout(Duration::from_secs(20), sign_in(&endpoints, &identity)).await;
            signed.expect("an answer")?;
            Ok(endpoints[0].token.get().map(|token| token.to_str().expect("text").to_owned()))
        })
    }

    #[test]
    fn a_password_becomes_a_token_where_users_count() {
        let answer = AuthenticateResponse { token: "a.b".to_owned(), ..Default::default() };
        assert_eq!(got(Reply::Message(answer.encode_to_vec())), Ok(Some("a.b".to_owned())));
        assert_eq!(got(Reply::HeadersOnly("9", NOBODY_IS_ASKED)), Ok(None));
        let refused = got(Reply::HeadersOnly("3", "etcdserver: authentication failed"));
        assert!(refused.is_err_and(|reason| reason.contains("authentication failed")));
    }
}
