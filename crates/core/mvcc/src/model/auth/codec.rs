//! The encoding of identities, permissions and changes to users and roles in log entries.

use base::{Code, DecodeError, Reader, codec, put};

use super::{AuthChange, Identity, Permission, Secret};

const USER_ADD: u8 = 3;
const USER_ADD_WITHOUT_PASSWORD: u8 = 4;

codec!(struct Identity { user, revision });
codec!(struct Secret(_));
codec!(enum AuthChange {
    1 => Enable,
    2 => Disable,
    5 => UserDelete(name),
    6 => UserPassword(name, password),
    7 => UserGrant(name, role),
    8 => UserRevoke(name, role),
    9 => RoleAdd(name),
    10 => RoleDelete(name),
    11 => RoleGrant(name, permission),
    12 => RoleRevoke(name, key, range_end),
    13 => Secret(secret),
} put(out) {
    Self::UserAdd(name, Some(password)) => put!(out, USER_ADD, name, password),
    Self::UserAdd(name, None) => put!(out, USER_ADD_WITHOUT_PASSWORD, name),
} read(reader) {
    USER_ADD => Self::UserAdd(reader.read("name")?, Some(reader.read("password")?)),
    USER_ADD_WITHOUT_PASSWORD => Self::UserAdd(reader.read("name")?, None),
});

impl Code for Permission {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, [self.read, self.write], self.key, self.range_end);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let [read, write] = reader.read("permission flags")?;
        Ok(Self { key: reader.read("permission key")?, range_end: reader.read("permission end")?, read, write })
    }
}
