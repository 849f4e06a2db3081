//! Credentials, and the token that is obtained for them.
//!
//! Invariant: `Debug` output contains neither passwords nor tokens.

use std::sync::Arc;

use api::etcdserverpb::AuthenticateRequest;
use parking_lot::Mutex;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status};

use super::server_error::ServerError;
use super::{Boxed, RECEIVE_BYTES_DEFAULT, unary};

/// The credentials of a client.
#[derive(Clone, PartialEq, Eq)]
pub enum Identity {
    /// No credentials.
    Anonymous,
    /// A name and a password, which are exchanged for a token.
    Password {
        /// The name of the user.
        name: String,
        /// The password of the user.
        password: String,
    },
    /// A token obtained elsewhere.
    Token(String),
}

impl std::fmt::Debug for Identity {
    /// Omits passwords and tokens, because settings appear in error messages.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Anonymous => f.write_str("Anonymous"),
            Self::Password { name, .. } => write!(f, "Password({name})"),
            Self::Token(_) => f.write_str("Token"),
        }
    }
}

impl Identity {
    /// Authenticates and returns a token, or `None` if the client is anonymous or authentication is disabled.
    pub async fn token(&self, channel: Channel) -> Result<Option<String>, Status> {
        let (name, password) = match self {
            Self::Anonymous => return Ok(None),
            Self::Token(token) => return Ok(Some(token.clone())),
            Self::Password { name, password } => (name.clone(), password.clone()),
        };
        match unary(channel, Request::new(AuthenticateRequest { name, password }), RECEIVE_BYTES_DEFAULT).await {
            Ok(response) => Ok(Some(response.into_inner().token)),
            // Credentials are ignored if authentication is disabled.
            Err(status) if ServerError::of(&status) == Some(ServerError::AuthNotEnabled) => Ok(None),
            Err(status) => Err(status),
        }
    }
}

/// A token, which every member accepts. Clones share it.
#[derive(Debug, Clone)]
pub(super) struct Token {
    identity: Identity,
    pub(super) value: Arc<Mutex<Option<AsciiMetadataValue>>>,
    /// Held during a renewal, so that concurrent requests make the server verify the password only once.
    renewing: Arc<tokio::sync::Mutex<()>>,
}

impl Token {
    /// Has no value until [`Token::authenticate`] succeeds.
    pub(super) fn new(identity: Identity) -> Self {
        Self { identity, value: Arc::default(), renewing: Arc::default() }
    }

    /// A clone whose renewals do not wait for those of this one, which may be stuck at another endpoint.
    pub(super) fn with_own_renewals(&self) -> Self {
        Self { renewing: Arc::default(), ..self.clone() }
    }

    /// Obtains a value, or replaces one that has expired.
    pub(super) fn authenticate<'a>(&'a self, channel: &'a Channel) -> Boxed<'a, Result<(), Status>> {
        Box::pin(async move {
            let value = self.identity.token(channel.clone()).await?.map(token_value).transpose()?;
            *self.value.lock() = value;
            Ok(())
        })
    }

    /// Builds a request with this token.
    pub(super) fn request<M>(&self, mut metadata: MetadataMap, message: M) -> Request<M> {
        if let Some(value) = self.value.lock().clone() {
            metadata.insert("token", value);
        }
        Request::from_parts(metadata, Extensions::new(), message)
    }

    /// Calls `send`; a second time only if the request was refused for its token, and so was not applied.
    pub(super) async fn with_renewal<T, F>(&self, channel: &Channel, send: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let used = self.value.lock().clone();
        match send().await {
            Err(status) if self.is_rejected_by(&status) => {}
            response => return response,
        }
        self.replace(channel, used).await?;
        send().await
    }

    /// Authenticates, unless a concurrent request has already replaced the value `used`.
    pub(super) async fn replace(&self, channel: &Channel, used: Option<AsciiMetadataValue>) -> Result<(), Status> {
        let _renewing = self.renewing.lock().await;
        if *self.value.lock() == used {
            self.authenticate(channel).await?;
        }
        Ok(())
    }

    /// Whether a new token helps: this one is stale, or authentication has been enabled meanwhile.
    pub(super) fn is_rejected_by(&self, status: &Status) -> bool {
        matches!(self.identity, Identity::Password { .. })
            && matches!(ServerError::of(status), Some(ServerError::StaleToken | ServerError::UserNameEmpty))
    }
}

pub(super) fn token_value(token: String) -> Result<AsciiMetadataValue, Status> {
    let value = AsciiMetadataValue::try_from(token);
    let mut value = value.map_err(|_| Status::unauthenticated("the token contains non-printable characters"))?;
    value.set_sensitive(true);
    Ok(value)
}
