//! The encoding of identities, permissions and changes to users and roles in log entries.

use base::codec::{put_bytes, put_varint};
use base::{DecodeError, Reader};

use super::{AuthChange, Identity, Permission, Secret};

const ENABLE: u8 = 1;
const DISABLE: u8 = 2;
const USER_ADD: u8 = 3;
const USER_ADD_WITHOUT_PASSWORD: u8 = 4;
const USER_DELETE: u8 = 5;
const USER_PASSWORD: u8 = 6;
const USER_GRANT: u8 = 7;
const USER_REVOKE: u8 = 8;
const ROLE_ADD: u8 = 9;
const ROLE_DELETE: u8 = 10;
const ROLE_GRANT: u8 = 11;
const ROLE_REVOKE: u8 = 12;
const SECRET: u8 = 13;

/// What a permission allows, in its flags.
const READ: u8 = 1;
const WRITE: u8 = 2;

pub(crate) fn write_identity(out: &mut Vec<u8>, identity: &Identity) {
    put_bytes(out, identity.user.as_bytes());
    put_varint(out, identity.revision);
}

pub(crate) fn read_identity(reader: &mut Reader) -> Result<Identity, DecodeError> {
    Ok(Identity { user: read_name(reader, "user")?, revision: reader.varint("auth revision")? })
}

pub(crate) fn write_permission(out: &mut Vec<u8>, permission: &Permission) {
    out.push(if permission.read { READ } else { 0 } | if permission.write { WRITE } else { 0 });
    put_bytes(out, &permission.key);
    put_bytes(out, &permission.range_end);
}

pub(crate) fn read_permission(reader: &mut Reader) -> Result<Permission, DecodeError> {
    let flags = reader.u8("permission flags")?;
    if flags & !(READ | WRITE) != 0 {
        return Err(reader.error("permission flags"));
    }
    let (read, write) = (flags & READ != 0, flags & WRITE != 0);
    Ok(Permission { key: reader.bytes("permission key")?, range_end: reader.bytes("permission end")?, read, write })
}

pub(crate) fn read_name(reader: &mut Reader, what: &'static str) -> Result<String, DecodeError> {
    let bytes = reader.bytes(what)?;
    String::from_utf8(bytes.to_vec()).map_err(|_| reader.error(what))
}

impl AuthChange {
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        let mut put = |kind: u8, parts: &[&[u8]]| {
            out.push(kind);
            parts.iter().for_each(|part| put_bytes(out, part));
        };
        match self {
            Self::Enable => put(ENABLE, &[]),
            Self::Disable => put(DISABLE, &[]),
            Self::UserAdd(name, Some(password)) => put(USER_ADD, &[name.as_bytes(), &password.0]),
            Self::UserAdd(name, None) => put(USER_ADD_WITHOUT_PASSWORD, &[name.as_bytes()]),
            Self::UserDelete(name) => put(USER_DELETE, &[name.as_bytes()]),
            Self::UserPassword(name, password) => put(USER_PASSWORD, &[name.as_bytes(), &password.0]),
            Self::UserGrant(name, role) => put(USER_GRANT, &[name.as_bytes(), role.as_bytes()]),
            Self::UserRevoke(name, role) => put(USER_REVOKE, &[name.as_bytes(), role.as_bytes()]),
            Self::RoleAdd(name) => put(ROLE_ADD, &[name.as_bytes()]),
            Self::RoleDelete(name) => put(ROLE_DELETE, &[name.as_bytes()]),
            Self::RoleGrant(name, permission) => {
                put(ROLE_GRANT, &[name.as_bytes()]);
                write_permission(out, permission);
            }
            Self::RoleRevoke(name, key, range_end) => put(ROLE_REVOKE, &[name.as_bytes(), key, range_end]),
            Self::Secret(secret) => put(SECRET, &[&secret.0]),
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let kind = reader.u8("auth change kind")?;
        let name = |reader: &mut Reader| read_name(reader, "name");
        let secret = |reader: &mut Reader| reader.bytes("password").map(Secret);
        Ok(match kind {
            ENABLE => Self::Enable,
            DISABLE => Self::Disable,
            USER_ADD => Self::UserAdd(name(reader)?, Some(secret(reader)?)),
            USER_ADD_WITHOUT_PASSWORD => Self::UserAdd(name(reader)?, None),
            USER_DELETE => Self::UserDelete(name(reader)?),
            USER_PASSWORD => Self::UserPassword(name(reader)?, secret(reader)?),
            USER_GRANT => Self::UserGrant(name(reader)?, name(reader)?),
            USER_REVOKE => Self::UserRevoke(name(reader)?, name(reader)?),
            ROLE_ADD => Self::RoleAdd(name(reader)?),
            ROLE_DELETE => Self::RoleDelete(name(reader)?),
            ROLE_GRANT => Self::RoleGrant(name(reader)?, read_permission(reader)?),
            ROLE_REVOKE => {
                Self::RoleRevoke(name(reader)?, reader.bytes("permission key")?, reader.bytes("permission end")?)
            }
            SECRET => Self::Secret(secret(reader)?),
            _ => return Err(reader.error("auth change kind")),
        })
    }
}
