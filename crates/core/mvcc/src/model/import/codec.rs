//! The encoding of the steps of an import, in log entries and in the rows that hold pending changes.
//!
//! Invariant: as in `command_codec`. The layout is in `docs/formats/mvcc.md`.

use base::codec::put_slice;
use base::{Code, DecodeError, Reader, codec, put};

use super::{Import, ImportChanges, ImportCursor, ImportEvent, ImportLeases, ImportUser, ImportUsers};

pub(crate) const USERS: u8 = 3;

codec!(enum Import {
    1 => Changes(changes),
    2 => Leases(leases),
    USERS => Users(users),
    4 => Finish(revision),
    5 => Record(changes),
    6 => Freeze(revision),
    7 => Note(partition, leases),
    8 => Open { revision, number },
});
codec!(enum ImportEvent {
    0 => Put(pair),
    1 => Delete(key, revision),
});
codec!(struct ImportCursor { revision, events });
codec!(struct ImportLeases { leases, removed });
codec!(struct ImportUsers { is_enabled, revision, users, roles });
codec!(struct ImportUser { password, roles });

/// Reading does not validate the changes.
impl Code for ImportChanges {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.from, self.to);
        write_events(out, &self.events);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let (from, to, events) = reader.read("imported changes")?;
        Ok(Self { from, to, events })
    }
}

/// Appends a list of events, which may be megabytes long, with one allocation.
pub(crate) fn write_events(out: &mut Vec<u8>, events: &[ImportEvent]) {
    out.reserve(events.iter().map(|event| event.bytes() + 24).sum());
    put_slice(out, events);
}
