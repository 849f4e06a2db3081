//! The encoding of the steps of an import, in log entries and in the rows that hold pending changes.
//!
//! Invariant: as in `command_codec`. The layout is in `docs/formats/mvcc.md`.

use base::codec::{put_bytes, put_list, put_varint, put_varint_signed};
use base::{DecodeError, GroupId, LeaseId, Reader, Revision};

use super::{Import, ImportChanges, ImportCursor, ImportEvent, ImportLeases, ImportUser, ImportUsers};
use crate::model::auth::Secret;
use crate::model::auth::codec::{read_name, read_permission, write_permission};
use crate::model::command::LeaseGrant;
use crate::model::outcome_codec::{read_kv, write_kv};

const CHANGES: u8 = 1;
const LEASES: u8 = 2;
pub(crate) const USERS: u8 = 3;
const FINISH: u8 = 4;
const RECORD: u8 = 5;
const FREEZE: u8 = 6;
const NOTE: u8 = 7;
const OPEN: u8 = 8;

const PUT: u8 = 0;
const DELETE: u8 = 1;

impl Import {
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.push(match self {
            Self::Changes(_) => CHANGES,
            Self::Leases(_) => LEASES,
            Self::Users(_) => USERS,
            Self::Finish(_) => FINISH,
            Self::Record(_) => RECORD,
            Self::Freeze(_) => FREEZE,
            Self::Note(..) => NOTE,
            Self::Open { .. } => OPEN,
        });
        match self {
            Self::Changes(changes) | Self::Record(changes) => changes.write(out),
            Self::Leases(leases) => write_leases(out, leases),
            Self::Users(users) => write_users(out, users),
            Self::Finish(revision) | Self::Freeze(revision) => put_varint_signed(out, revision.0),
            Self::Note(partition, leases) => {
                put_varint(out, partition.0);
                put_list(out, leases, |out, lease| put_varint_signed(out, lease.0));
            }
            Self::Open { revision, number } => {
                put_varint_signed(out, revision.0);
                put_varint(out, *number);
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("import step")? {
            CHANGES => Self::Changes(ImportChanges::read(reader)?),
            LEASES => Self::Leases(read_leases(reader)?),
            USERS => Self::Users(read_users(reader)?),
            FINISH => Self::Finish(read_revision(reader)?),
            RECORD => Self::Record(ImportChanges::read(reader)?),
            FREEZE => Self::Freeze(read_revision(reader)?),
            NOTE => Self::Note(GroupId(reader.varint("noted partition")?), reader.list(read_lease)?),
            OPEN => Self::Open { revision: read_revision(reader)?, number: reader.varint("number of the copies")? },
            _ => return Err(reader.error("import step")),
        })
    }
}

impl ImportCursor {
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        put_varint_signed(out, self.revision.0);
        put_varint(out, u64::from(self.events));
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        let (revision, events) = (read_revision(reader)?, reader.varint("events of a cursor")?);
        Ok(Self { revision, events: u32::try_from(events).map_err(|_| reader.error("events of a cursor"))? })
    }
}

impl ImportChanges {
    /// Appends the encoded changes.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.from.write(out);
        self.to.write(out);
        write_events(out, &self.events);
    }

    /// Reads changes. They are not validated.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { from: ImportCursor::read(reader)?, to: ImportCursor::read(reader)?, events: read_events(reader)? })
    }
}

pub(crate) fn write_events(out: &mut Vec<u8>, events: &[ImportEvent]) {
    out.reserve(events.iter().map(|event| event.bytes() + 24).sum());
    put_list(out, events, |out, event| match event {
        ImportEvent::Put(pair) => {
            out.push(PUT);
            write_kv(out, pair);
        }
        ImportEvent::Delete(key, revision) => {
            out.push(DELETE);
            put_bytes(out, key);
            put_varint_signed(out, revision.0);
        }
    });
}

pub(crate) fn read_events(reader: &mut Reader) -> Result<Vec<ImportEvent>, DecodeError> {
    reader.list(|reader| match reader.u8("event kind")? {
        PUT => read_kv(reader).map(ImportEvent::Put),
        DELETE => Ok(ImportEvent::Delete(reader.bytes("key")?, read_revision(reader)?)),
        _ => Err(reader.error("event kind")),
    })
}

fn write_leases(out: &mut Vec<u8>, leases: &ImportLeases) {
    put_list(out, &leases.leases, |out, lease| {
        put_varint_signed(out, lease.id.0);
        put_varint_signed(out, lease.ttl_s);
    });
    put_list(out, &leases.removed, |out, lease| put_varint_signed(out, lease.0));
}

fn read_leases(reader: &mut Reader) -> Result<ImportLeases, DecodeError> {
    let grant = |reader: &mut Reader| Ok(LeaseGrant { id: read_lease(reader)?, ttl_s: reader.varint_signed("TTL")? });
    Ok(ImportLeases { leases: reader.list(grant)?, removed: reader.list(read_lease)? })
}

fn write_users(out: &mut Vec<u8>, users: &ImportUsers) {
    out.push(u8::from(users.is_enabled));
    put_varint(out, users.revision);
    put_list(out, &users.users, |out, (name, user)| {
        put_bytes(out, name.as_bytes());
        put_list(out, &user.password, |out, hash| put_bytes(out, &hash.0));
        put_list(out, &user.roles, |out, role| put_bytes(out, role.as_bytes()));
    });
    put_list(out, &users.roles, |out, (name, permissions)| {
        put_bytes(out, name.as_bytes());
        put_list(out, permissions, write_permission);
    });
}

fn read_users(reader: &mut Reader) -> Result<ImportUsers, DecodeError> {
    let (is_enabled, revision) = (reader.flag("authentication flag")?, reader.varint("auth revision")?);
    let users = reader.list(|reader| {
        let name = read_name(reader, "user")?;
        let password = reader.option(|reader| reader.bytes("password").map(Secret))?;
        let roles = reader.list(|reader| read_name(reader, "role of a user"))?.into_iter().collect();
        Ok((name, ImportUser { password, roles }))
    })?;
    let roles = reader.list(|reader| Ok((read_name(reader, "role")?, reader.list(read_permission)?)))?;
    Ok(ImportUsers { is_enabled, revision, users: users.into_iter().collect(), roles: roles.into_iter().collect() })
}

fn read_revision(reader: &mut Reader) -> Result<Revision, DecodeError> {
    reader.varint_signed("revision").map(Revision)
}

fn read_lease(reader: &mut Reader) -> Result<LeaseId, DecodeError> {
    reader.varint_signed("lease").map(LeaseId)
}
