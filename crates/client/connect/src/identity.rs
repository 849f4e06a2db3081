//! The credentials of a client: etcdctl's authentication flags.
//!
//! Invariant: `Debug` output contains neither passwords nor tokens.

use clap::Args;

use crate::{Failure, prompt};

pub use sinew_client::raw::Identity;

/// Authentication flags.
#[derive(Clone, Default, Args)]
pub struct IdentityArgs {
    /// User to authenticate as: NAME or NAME:PASSWORD
    #[arg(long, global = true)]
    user: Option<String>,
    /// Password, if --user does not include it
    #[arg(long, global = true)]
    password: Option<String>,
    /// Authenticate with this token instead of --user
    #[arg(long, global = true, value_name = "TOKEN", hide = true)]
    auth_jwt_token: Option<String>,
}

impl std::fmt::Debug for IdentityArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IdentityArgs").finish_non_exhaustive()
    }
}

impl IdentityArgs {
    /// Validates the flags, and prompts for the password if it is missing.
    ///
    /// # Errors
    /// The flags conflict, or the password cannot be read.
    pub fn identity(&self) -> Result<Identity, Failure> {
        if let Some(token) = &self.auth_jwt_token {
            if self.user.is_some() || self.password.is_some() {
                return Err(Failure::Usage("--auth-jwt-token cannot be combined with --user or --password".to_owned()));
            }
            return Ok(Identity::Token(token.clone()));
        }
        let Some(user) = &self.user else {
            return match self.password {
                Some(_) => Err(Failure::Usage("--password needs --user".to_owned())),
                None => Ok(Identity::Anonymous),
            };
        };
        let (name, password) = match (&self.password, user.split_once(':')) {
            (Some(password), _) => (user.as_str(), password.as_str()),
            (None, Some(both)) => both,
            (None, None) => {
                let password = prompt::password("Password: ")?;
                return Ok(Identity::Password { name: user.clone(), password });
            }
        };
        Ok(Identity::Password { name: name.to_owned(), password: password.to_owned() })
    }
}
