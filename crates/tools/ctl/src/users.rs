//! `auth` and `user`: enables and disables authentication, and manages users and their roles.

use std::io::Read;

use api::authpb::UserAddOptions;
use api::etcdserverpb as pb;
use clap::{Args, Subcommand};
use connect::client::Kind;
use connect::flags::go_bool;
use connect::identity::Identity;
use connect::server_error::ServerError;
use connect::{Client, Failure, Settings, prompt};

use crate::print::AuthOutput;
use crate::streams::Streams;

/// Arguments of `auth`.
#[derive(Debug, Args)]
#[command(after_help = "Create the root user before you enable authentication:
  sinew user add root
  sinew auth enable
Every client command then requires --user, or SINEW_USER and SINEW_PASSWORD.")]
pub struct AuthArgs {
    #[command(subcommand)]
    subcommand: AuthCommand,
}

#[derive(Debug, Subcommand)]
enum AuthCommand {
    /// Enable authentication
    Enable,
    /// Unless authentication is enabled, give root the password of --user root:PASSWORD, and enable it
    Init,
    /// Disable authentication
    Disable,
    /// Show whether authentication is enabled
    Status,
}

/// Arguments of `user`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew user add alice                  prompts for the password
  sinew user add alice:secret
  sinew user grant-role alice readers
  sinew user get alice --detail")]
pub struct UserArgs {
    #[command(subcommand)]
    subcommand: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Add a user
    Add {
        /// NAME or NAME:PASSWORD of the new user
        name: String,
        /// Prompt for the password; if false, read it from standard input
        #[arg(long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true",
            value_parser = go_bool)]
        interactive: bool,
        /// Password of the new user
        #[arg(long, value_name = "PASSWORD")]
        new_user_password: Option<String>,
        /// Create a user without a password, who can authenticate only by certificate
        #[arg(long)]
        no_password: bool,
    },
    /// Delete a user
    Delete {
        /// Name of the user
        name: String,
    },
    /// Show the roles of a user
    Get {
        /// Name of the user
        name: String,
        /// Also show the permissions of each role
        #[arg(long)]
        detail: bool,
    },
    /// List all users
    List,
    /// Change the password of a user
    Passwd {
        /// Name of the user
        name: String,
        /// Prompt for the password; if false, read it from standard input
        #[arg(long, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true",
            value_parser = go_bool)]
        interactive: bool,
    },
    /// Grant a role to a user
    GrantRole {
        /// Name of the user
        #[arg(id = "whose", value_name = "USER")]
        user: String,
        /// Name of the role
        role: String,
    },
    /// Revoke a role from a user
    RevokeRole {
        /// Name of the user
        #[arg(id = "whose", value_name = "USER")]
        user: String,
        /// Name of the role
        role: String,
    },
}

/// Runs `auth`.
pub(crate) async fn auth(arguments: &AuthArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let client = Client::new(settings);
    match arguments.subcommand {
        AuthCommand::Enable => {
            enable(&client).await?;
            writeln!(streams.out, "Authentication Enabled")?;
        }
        AuthCommand::Init => {
            init(&client, settings, streams).await?;
            writeln!(streams.out, "Authentication Enabled")?;
        }
        AuthCommand::Disable => {
            client.call(Kind::Write, pb::AuthDisableRequest {}).await?;
            writeln!(streams.out, "Authentication Disabled")?;
        }
        AuthCommand::Status => {
            let response = client.call(Kind::Read, pb::AuthStatusRequest {}).await?;
            streams.show_auth(&AuthOutput::Status(response), settings)?;
        }
    }
    Ok(())
}

/// Succeeds only if authentication is enabled afterwards. It can be repeated after any failure.
async fn init(client: &Client, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let (name, password) = match settings.identity.clone() {
        Identity::Password { name, password } if name == "root" && !password.is_empty() => (name, password),
        _ => return Err(Failure::Usage("auth init needs --user root:PASSWORD, with a password".to_owned())),
    };
    match client.call(Kind::Read, pb::AuthStatusRequest {}).await {
        Ok(status) if status.enabled => return Ok(()),
        Err(failure) if failure.server_error() == Some(ServerError::AuthFailed) => {
            return Ok(writeln!(streams.err, "Warning: root has another password, and keeps it")?);
        }
        other => drop(other?),
    }
    if client.call(Kind::Read, pb::AuthUserListRequest {}).await?.users.contains(&name) {
        client.call(Kind::Write, pb::AuthUserChangePasswordRequest { name, password, ..Default::default() }).await?;
    } else {
        client.call(Kind::Write, pb::AuthUserAddRequest { name, password, ..Default::default() }).await?;
    }
    enable(client).await
}

/// Enables authentication. Like etcdctl, first grants the root role to the root user if necessary.
async fn enable(client: &Client) -> Result<(), Failure> {
    let enable = async || client.call(Kind::Write, pb::AuthEnableRequest {}).await.map(drop);
    match enable().await {
        Err(failure) if failure.server_error() == Some(ServerError::RootRoleMissing) => {}
        Err(failure) if failure.server_error() == Some(ServerError::RootUserMissing) => {
            return Err(failure.map_text(|text| text + "; add it first: user add root"));
        }
        other => return other,
    }
    let root = || "root".to_owned();
    match client.call(Kind::Write, pb::AuthRoleAddRequest { name: root() }).await {
        Err(failure) if failure.server_error() == Some(ServerError::RoleExists) => {}
        other => drop(other?),
    }
    let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
    client.call(Kind::Write, grant).await?;
    enable().await
}

/// The maximum input read for a password.
const PIPED_BYTES_MAX: u64 = 64 * 1024;

/// The first line of standard input, without its line ending.
fn piped_password(streams: &mut Streams<'_>) -> Result<String, Failure> {
    let mut text = String::new();
    Read::take(&mut *streams.input, PIPED_BYTES_MAX).read_to_string(&mut text)?;
    let password = text.lines().next().unwrap_or_default();
    if password.is_empty() && !text.trim().is_empty() {
        return Err(Failure::Usage("the first line of standard input is empty: put the password there".to_owned()));
    }
    Ok(password.to_owned())
}

fn read_new_password(name: &str, interactive: bool, streams: &mut Streams<'_>) -> Result<String, Failure> {
    if interactive { prompt::new_password(name) } else { piped_password(streams) }
}

/// Runs `user`.
pub(crate) async fn user(arguments: &UserArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let client = Client::new(settings);
    let output = match &arguments.subcommand {
        UserCommand::Add { name, interactive, new_user_password, no_password } => {
            let (name, password) = match (no_password, new_user_password, name.split_once(':')) {
                (true, ..) => (name.as_str(), String::new()),
                (false, Some(password), _) => (name.as_str(), password.clone()),
                (false, None, Some(("", _))) => {
                    return Err(Failure::Usage("empty user name is not allowed".to_owned()));
                }
                (false, None, Some((name, password))) => (name, password.to_owned()),
                (false, None, None) => (name.as_str(), read_new_password(name, *interactive, streams)?),
            };
            if password.ends_with(['\r', '\n']) {
                writeln!(streams.err, "Warning: the new password ends with a line break, which counts as part of it")?;
            }
            let options = Some(UserAddOptions { no_password: *no_password });
            let add = pb::AuthUserAddRequest { name: name.to_owned(), password, options, ..Default::default() };
            AuthOutput::UserAdd(name.to_owned(), client.call(Kind::Write, add).await?)
        }
        UserCommand::Delete { name } => {
            let delete = pb::AuthUserDeleteRequest { name: name.clone() };
            AuthOutput::UserDelete(name.clone(), client.call(Kind::Write, delete).await?)
        }
        UserCommand::Get { name, detail } => {
            let response = client.call(Kind::Read, pb::AuthUserGetRequest { name: name.clone() }).await?;
            if *detail {
                return show_roles(&client, name, response.roles, settings, streams).await;
            }
            AuthOutput::UserGet(name.clone(), response)
        }
        UserCommand::List => AuthOutput::UserList(client.call(Kind::Read, pb::AuthUserListRequest {}).await?),
        UserCommand::Passwd { name, interactive } => {
            let password = read_new_password(name, *interactive, streams)?;
            let change = pb::AuthUserChangePasswordRequest { name: name.clone(), password, ..Default::default() };
            AuthOutput::Password(client.call(Kind::Write, change).await?)
        }
        UserCommand::GrantRole { user, role } => {
            let grant = pb::AuthUserGrantRoleRequest { user: user.clone(), role: role.clone() };
            let response = client.call(Kind::Write, grant).await?;
            AuthOutput::Grant(user.clone(), role.clone(), response)
        }
        UserCommand::RevokeRole { user, role } => {
            let revoke = pb::AuthUserRevokeRoleRequest { name: user.clone(), role: role.clone() };
            let response = client.call(Kind::Write, revoke).await?;
            AuthOutput::Revoke(user.clone(), role.clone(), response)
        }
    };
    streams.show_auth(&output, settings)
}

async fn show_roles(
    client: &Client,
    name: &str,
    roles: Vec<String>,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    writeln!(streams.out, "User: {name}")?;
    for role in roles {
        writeln!(streams.out)?;
        let response = client.call(Kind::Read, pb::AuthRoleGetRequest { role: role.clone() }).await?;
        streams.show_auth(&AuthOutput::RoleGet(role, response), settings)?;
    }
    Ok(())
}
