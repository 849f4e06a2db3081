//! Signing in: from a name and a password to a token.
//!
//! Invariant: passwords go no further than the member that took the request; what is replicated is made here once, so
//! that all members hold the same bytes.

use std::sync::Arc;

use base::ClusterVersion;
use bytes::Bytes;
use mvcc::{Auth, AuthChange, Command, Identity, Secret};
use node::consistency::Consistency;
use tonic::Status;

use super::{Gateway, Who};
use crate::errors;

const SECRET_BYTES: usize = 32;

impl Gateway {
    /// Checks the user's password and issues a token.
    pub(crate) async fn sign_in(&self, user: String, password: String) -> Result<String, Status> {
        // By naming the level a learner does this, too: its readers need a token.
        self.reading_at(Consistency::Strong).read_point().await?;
        let (_, auth) = self.context.access.state.get();
        if !auth.is_enabled() {
            return Err(errors::auth_not_enabled());
        }
        let passwords = &self.context.access.passwords;
        // The token is bound to the state in which the password was right.
        let (gateway, name) = (self.clone(), user.clone());
        let heard = move |is_right| gateway.note_sign_in(&name, is_right);
        let identity = passwords.check(&auth, user, password, self.client_address(), heard).await?;
        let auth = self.with_secret().await?;
        self.context.access.sign(&auth, &identity)
    }

    /// A token that identifies the caller to another member; `None` if the caller has no identity.
    pub(crate) async fn token_for_members(&self) -> Result<Option<String>, Status> {
        let Some(identity) = self.identity()? else { return Ok(None) };
        let auth = self.with_secret().await?;
        self.context.access.sign_for_members(&auth, &identity).map(Some)
    }

    /// Users and roles, after creating the secret for signing tokens if there is none.
    async fn with_secret(&self) -> Result<Arc<Auth>, Status> {
        let (_, auth) = self.context.access.state.get();
        if auth.secret().is_some() {
            return Ok(auth);
        }
        let mut secret = [0; SECRET_BYTES];
        aws_lc_rs::rand::fill(&mut secret).map_err(|_| Status::internal("the system gives no random numbers"))?;
        let change = AuthChange::Secret(Secret(Bytes::copy_from_slice(&secret)));
        // If two members do this, the first one wins.
        let member = Self { who: Who::Member, ..self.clone() };
        member.propose(&Command::Auth(change)).await?;
        self.read_point().await?;
        Ok(self.context.access.state.get().1)
    }

    /// Changes users or roles, on behalf of the caller.
    pub(crate) async fn change_auth(&self, change: AuthChange) -> Result<base::Revision, Status> {
        if !self.reaches_cluster_level(ClusterVersion::USERS).await {
            return Err(errors::users_not_understood());
        }
        self.propose(&Command::Auth(change)).await.map(|(revision, _)| revision)
    }

    /// A linearizable read of users and roles, and the caller's identity.
    pub(crate) async fn latest_auth(&self) -> Result<(Arc<Auth>, Option<Identity>), Status> {
        self.read_point().await?;
        let identity = self.identity()?;
        Ok((self.context.access.state.get().1, identity))
    }
}
