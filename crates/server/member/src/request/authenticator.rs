//! Authenticates users by password, issues tokens, and changes users and roles.
//!
//! Invariant: a password never leaves the member that received it. Replicated values such as hashes and secrets are
//! generated once, on that member, so that all members hold the same bytes.

use std::sync::Arc;

use base::Revision;
use bytes::Bytes;
use mvcc::{Auth, AuthChange, Command, Identity, Secret};

use super::{Authorizer, Context, NodeClient, OnLearner, Writer};
use crate::errors::{self, Error};
use crate::state::MemberState;

const SECRET_BYTES: usize = 32;

/// Serves authentication, and the administration of users and roles.
pub struct Authenticator {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) writer: Arc<Writer>,
}

impl Authenticator {
    /// Checks the user's password and issues a token.
    pub async fn authenticate(&self, context: &Context, user: String, password: String) -> Result<String, Error> {
        // A learner serves this too, because its readers need a token.
        self.node.read_point(OnLearner::Serve).await?;
        let (_, auth) = self.state.access.state.get();
        if !auth.is_enabled() {
            return Err(errors::auth_not_enabled());
        }
        let passwords = &self.state.access.passwords;
        // The token is bound to the state in which the password was valid.
        let address = self.authorizer.client_address(context);
        let (authorizer, context, name) = (Arc::clone(&self.authorizer), context.clone(), user.clone());
        let audit = move |succeeded| authorizer.audit_authentication(&context, &name, succeeded);
        let identity = passwords.check(&auth, user, password, address, audit).await?;
        let auth = self.with_secret().await?;
        self.state.access.sign(&auth, &identity)
    }

    /// Hashes a password for storage.
    pub async fn hash_password(&self, password: String) -> Result<Secret, Error> {
        self.state.access.passwords.hash(password).await
    }

    /// Whether authentication is enabled, and the auth revision, by a linearizable read that needs no identity.
    pub async fn status(&self) -> Result<(bool, u64), Error> {
        self.node.read_point(OnLearner::Reject).await?;
        let (_, auth) = self.state.access.state.get();
        Ok((auth.is_enabled(), auth.revision()))
    }

    /// Users and roles, after creating the secret for signing tokens if there is none.
    async fn with_secret(&self) -> Result<Arc<Auth>, Error> {
        let (_, auth) = self.state.access.state.get();
        if auth.secret().is_some() {
            return Ok(auth);
        }
        let mut secret = [0; SECRET_BYTES];
        aws_lc_rs::rand::fill(&mut secret)
            .map_err(|_| Error::internal("the system's random number generator failed"))?;
        let change = AuthChange::Secret(Secret(Bytes::copy_from_slice(&secret)));
        // If two members do this, the first one wins.
        self.writer.write(&Context::MEMBER, &Command::Auth(change)).await?;
        self.node.read_point(OnLearner::Reject).await?;
        Ok(self.state.access.state.get().1)
    }

    /// Changes users or roles, on behalf of the caller.
    pub async fn change(&self, context: &Context, change: AuthChange) -> Result<Revision, Error> {
        self.writer.write(context, &Command::Auth(change)).await.map(|(revision, _)| revision)
    }

    /// A linearizable read of users and roles, and the caller's identity.
    pub async fn latest(&self, context: &Context) -> Result<(Arc<Auth>, Option<Identity>), Error> {
        self.node.read_point(OnLearner::Reject).await?;
        let identity = self.authorizer.identity(context)?;
        Ok((self.state.access.state.get().1, identity))
    }
}
