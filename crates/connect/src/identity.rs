//! Who asks: etcdctl's flags about users.
//!
//! Invariant: neither passwords nor tokens are shown when something else is.

use clap::Args;

use crate::{Failure, prompt};

/// Flags about the user who asks.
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

/// Who asks.
#[derive(Clone, PartialEq, Eq)]
pub enum Identity {
    /// Nobody in particular.
    Anonymous,
    /// A user, to be traded for a token.
    Password {
        /// The name of the user.
        name: String,
        /// The password of the user.
        password: String,
    },
    /// A token got elsewhere.
    Token(String),
}

impl std::fmt::Debug for Identity {
    /// Settings are shown when something goes wrong; passwords and tokens are not.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Anonymous => f.write_str("Anonymous"),
            Self::Password { name, .. } => write!(f, "Password({name})"),
            Self::Token(_) => f.write_str("Token"),
        }
    }
}

impl IdentityArgs {
    /// Checks the flags; asks for a password that is missing.
    ///
    /// # Errors
    /// Flags that do not fit together.
    pub fn identity(&self) -> Result<Identity, Failure> {
        if let Some(token) = &self.auth_jwt_token {
            if self.user.is_some() || self.password.is_some() {
                return Err(Failure::Usage("--auth-jwt-token excludes --user and --password".to_owned()));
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
