//! `role`: manages roles and their permissions on keys.

use std::ffi::OsString;

use api::authpb::Permission;
use api::authpb::permission::Type;
use api::etcdserverpb as pb;
use bytes::Bytes;
use clap::{Args, Subcommand};
use connect::client::Kind;
use connect::{Client, Failure, Settings};
use mvcc::end_of_prefix;

use crate::kv::bytes_of;
use crate::print::AuthOutput;
use crate::streams::Streams;

/// Arguments of `role`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew role add readers
  sinew role grant-permission readers read --prefix config/
  sinew role grant-permission writers readwrite jobs/ jobs0
  sinew role revoke-permission readers --prefix config/")]
pub struct RoleArgs {
    #[command(subcommand)]
    subcommand: RoleCommand,
}

/// Which keys a permission is for.
#[derive(Debug, Args)]
struct Keys {
    /// Key, or the start of a range
    #[arg(id = "first_key", value_name = "KEY")]
    key: OsString,
    /// Exclusive end of the range
    range_end: Option<OsString>,
    /// Apply to all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Apply to all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
}

#[derive(Debug, Subcommand)]
enum RoleCommand {
    /// Add a role
    Add {
        /// Name of the role
        name: String,
    },
    /// Delete a role and revoke it from all users
    Delete {
        /// Name of the role
        name: String,
    },
    /// Show the permissions of a role
    Get {
        /// Name of the role
        name: String,
    },
    /// List all roles
    List,
    /// Allow a role to access a key or a range of keys
    GrantPermission {
        /// Name of the role
        role: String,
        /// Type of permission: read, write or readwrite
        permission: String,
        #[command(flatten)]
        keys: Keys,
    },
    /// Revoke a permission from a role; specify the same keys as when it was granted
    RevokePermission {
        /// Name of the role
        role: String,
        #[command(flatten)]
        keys: Keys,
    },
}

impl Keys {
    /// Converts the arguments to the key and range end of a permission.
    fn span(&self) -> Result<(Bytes, Bytes), Failure> {
        let usage = |text: &str| Err(Failure::Usage(text.to_owned()));
        if self.prefix && self.from_key {
            return usage("--from-key and --prefix flags are mutually exclusive");
        }
        let key = bytes_of(&self.key);
        if key.is_empty() {
            // A zero byte is the smallest key, and as an end it means all keys.
            let end: &[u8] = if self.prefix || self.from_key { &[0] } else { &[] };
            return Ok((Bytes::from_static(&[0]), Bytes::copy_from_slice(end)));
        }
        let end = match &self.range_end {
            Some(_) if self.prefix => return usage("unexpected endkey argument with --prefix flag"),
            Some(_) if self.from_key => return usage("unexpected endkey argument with --from-key flag"),
            Some(end) => bytes_of(end),
            None if self.prefix => end_of_prefix(&key).into(),
            None if self.from_key => vec![0],
            None => Vec::new(),
        };
        Ok((key.into(), end.into()))
    }
}

fn kind(text: &str) -> Result<Type, Failure> {
    match text.to_uppercase().as_str() {
        "READ" => Ok(Type::Read),
        "WRITE" => Ok(Type::Write),
        "READWRITE" => Ok(Type::Readwrite),
        _ => Err(Failure::Usage(format!("invalid permission type: '{text}'; use read, write or readwrite"))),
    }
}

/// Runs `role`.
pub(crate) async fn run(arguments: &RoleArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let client = Client::new(settings);
    let output = match &arguments.subcommand {
        RoleCommand::Add { name } => {
            let add = pb::AuthRoleAddRequest { name: name.clone() };
            AuthOutput::RoleAdd(name.clone(), client.call(Kind::Write, add).await?)
        }
        RoleCommand::Delete { name } => {
            let delete = pb::AuthRoleDeleteRequest { role: name.clone() };
            AuthOutput::RoleDelete(name.clone(), client.call(Kind::Write, delete).await?)
        }
        RoleCommand::Get { name } => {
            let get = pb::AuthRoleGetRequest { role: name.clone() };
            AuthOutput::RoleGet(name.clone(), client.call(Kind::Read, get).await?)
        }
        RoleCommand::List => AuthOutput::RoleList(client.call(Kind::Read, pb::AuthRoleListRequest {}).await?),
        RoleCommand::GrantPermission { role, permission, keys } => {
            let kind = kind(permission)?;
            let (key, range_end) = keys.span()?;
            let perm = Some(Permission { perm_type: kind as i32, key, range_end });
            let grant = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm };
            AuthOutput::GrantPermission(role.clone(), client.call(Kind::Write, grant).await?)
        }
        RoleCommand::RevokePermission { role, keys } => {
            let (key, range_end) = keys.span()?;
            let revoke = pb::AuthRoleRevokePermissionRequest {
                role: role.clone(),
                key: key.clone(),
                range_end: range_end.clone(),
            };
            let response = client.call(Kind::Write, revoke).await?;
            AuthOutput::RevokePermission { role: role.clone(), key, range_end, response }
        }
    };
    streams.show_auth(&output, settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(key: &str, range_end: Option<&str>, prefix: bool, from_key: bool) -> Result<(Bytes, Bytes), Failure> {
        Keys { key: key.into(), range_end: range_end.map(Into::into), prefix, from_key }.span()
    }

    #[test]
    fn keys_are_those_of_etcdctl() {
        let ok = |key: &'static [u8], end: &'static [u8]| Ok((Bytes::from_static(key), Bytes::from_static(end)));
        assert_eq!(span("a", None, false, false), ok(b"a", b""));
        assert_eq!(span("a", Some("c"), false, false), ok(b"a", b"c"));
        assert_eq!(span("a/", None, true, false), ok(b"a/", b"a0"));
        assert_eq!(span("a", None, false, true), ok(b"a", b"\0"));
        assert_eq!(span("", None, true, false), ok(b"\0", b"\0"));
        assert_eq!(span("", None, false, false), ok(b"\0", b""));
        for (end, prefix, from_key) in [(None, true, true), (Some("c"), true, false), (Some("c"), false, true)] {
            assert!(span("a", end, prefix, from_key).is_err());
        }
        assert!(kind("all").is_err() && kind("readWrite") == Ok(Type::Readwrite));
    }
}
