//! The rows that store users and roles. The layout is specified in `docs/formats/mvcc.md`.

use base::{Code, DecodeError, Fault, Reader, put};
use bytes::Bytes;

use super::{Auth, Role, User};
use crate::model::auth::Secret;
use crate::store::engine::View;
use crate::store::keys;

const VERSION: u8 = 1;

type Row = (Bytes, Option<Bytes>);

pub(super) fn state(auth: &Auth) -> Row {
    (Bytes::from_static(keys::AUTH), Some(encoded(&(auth.enabled, auth.revision))))
}

pub(super) fn secret(auth: &Auth) -> Row {
    (Bytes::from_static(keys::TOKEN_SECRET), auth.secret().map(|secret| secret.0.clone()))
}

pub(super) fn user(name: &str, user: Option<&User>) -> Row {
    (keys::named(keys::USER, name), user.map(encoded))
}

pub(super) fn role(name: &str, role: Option<&Role>) -> Row {
    (keys::named(keys::ROLE, name), role.map(encoded))
}

pub(super) fn load(view: &dyn View) -> Result<Auth, Fault> {
    let mut auth = Auth::default();
    let Some(row) = view.get(keys::AUTH)? else { return Ok(auth) };
    (auth.enabled, auth.revision) = decoded(keys::AUTH, row)?;
    auth.secret = Secret(view.get(keys::TOKEN_SECRET)?.unwrap_or_default());
    for (tag, is_user) in [(keys::USER, true), (keys::ROLE, false)] {
        let (from, to) = keys::named_bounds(tag);
        for found in view.scan(from, to) {
            let (row_key, row) = found?;
            let name = String::from_utf8(row_key[1..].to_vec())
                .map_err(|error| Fault::corrupt(format!("row {row_key:?}"), error.to_string()))?;
            if is_user {
                auth.users.insert_mut(name, decoded(&row_key, row)?);
            } else {
                auth.roles.insert_mut(name, decoded(&row_key, row)?);
            }
        }
    }
    Ok(auth)
}

fn encoded(value: &impl Code) -> Bytes {
    let mut out = vec![VERSION];
    value.put(&mut out);
    out.into()
}

fn decoded<T: Code>(row_key: &[u8], row: Bytes) -> Result<T, Fault> {
    let value = Reader::versioned(row, VERSION, "version").and_then(|reader| reader.read_last("value"));
    let place = || format!("row {}", row_key.escape_ascii());
    value.map_err(|error| Fault::corrupt(place(), error.to_string()))
}

impl Code for User {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.password.is_some(), self.since);
        if let Some(password) = &self.password {
            password.put(out);
        }
        self.roles.put(out);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let (has_password, since) = (reader.flag("user flags")?, reader.read("revision of a user")?);
        let password = if has_password { Some(reader.read("password")?) } else { None };
        Ok(Self { password, since, roles: reader.read("roles of a user")? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::auth::{AuthChange, Permission};
    use crate::store::engine::{Batch, Engine as _, MemEngine};

    #[test]
    fn auth_rows_have_these_bytes_and_round_trip() {
        let engine = MemEngine::new();
        assert_eq!(Auth::load(&*engine.view()).unwrap(), Auth::default());
        let mut auth = Auth::default();
        let secret = |text: &'static str| Secret(Bytes::from_static(text.as_bytes()));
        let text = |text: &str| text.to_owned();
        let permission = Permission { key: "k".into(), range_end: "l".into(), read: true, write: false };
        for change in [
            AuthChange::UserAdd(text("root"), Some(secret("hash"))),
            AuthChange::UserAdd(text("cn"), None),
            AuthChange::RoleAdd(text("r")),
            AuthChange::RoleGrant(text("r"), permission),
            AuthChange::UserGrant(text("root"), text("root")),
            AuthChange::UserGrant(text("root"), text("r")),
            AuthChange::Enable,
            AuthChange::Secret(secret("seed")),
        ] {
            let mut rows = auth.change(&change).unwrap();
            rows.sort();
            engine.write(Batch { rows }).unwrap();
        }
        assert_eq!(Auth::load(&*engine.view()).unwrap(), auth);
        let rows: [(&[u8], &[u8]); 5] = [
            (b"mauth", b"\x01\x01\x07"),
            (b"mtoken", b"seed"),
            (b"pr", b"\x01\x01\x01\x01k\x01l"),
            (b"ucn", b"\x01\0\x03\0"),
            (b"uroot", b"\x01\x01\x02\x04hash\x02\x01r\x04root"),
        ];
        let found = engine.rows();
        let found: Vec<(&[u8], &[u8])> = found.iter().map(|(key, value)| (&key[..], &value[..])).collect();
        assert_eq!(found, rows);
        let shown = format!("{auth:?}");
        assert!(!shown.contains("hash") && !shown.contains("seed"), "{shown}");
    }

    #[test]
    fn damaged_rows_are_faults() {
        for (key, value) in [
            ("mauth", &b"\x01\x02\x01"[..]),
            ("mauth", b"\x02\x01\x01"),
            ("ua", b"\x01\0\x03\x01"),
            ("u\u{fffd}", b""),
            ("pr", b"\x01\x01\x04\x01k\0"),
            ("pr", b"\x01\0\0"),
        ] {
            let engine = MemEngine::new();
            let row =
                |key: &str, value: &[u8]| (Bytes::copy_from_slice(key.as_bytes()), Some(Bytes::copy_from_slice(value)));
            engine.write(Batch { rows: vec![row("mauth", b"\x01\x01\x07")] }).unwrap();
            engine.write(Batch { rows: vec![row(key, value)] }).unwrap();
            assert!(Auth::load(&*engine.view()).is_err(), "{key}");
        }
    }
}
