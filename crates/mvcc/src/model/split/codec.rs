//! The encoding of the steps of a split, and of the split state in the state row and in outcomes.
//!
//! Invariant: as in `command_codec`. The layout is in `docs/formats/mvcc.md`.

use base::codec::{put_bytes, put_list, put_varint, put_varint_signed};
use base::{DecodeError, GroupId, Reader, Revision};

use super::{SplitOpening, SplitSeal, SplitSource, SplitState, SplitStep, SplitSwitch};
use crate::model::command::TopologyChange;
use crate::model::import::{ImportChanges, ImportCursor};
use crate::model::rule_step::read_rule_count;

const BEGIN: u8 = 1;
const SEAL: u8 = 2;
const REOPEN: u8 = 3;
const RETIRE: u8 = 4;
const RECEIVE: u8 = 5;
const COPY: u8 = 6;
const OPEN: u8 = 7;
const SWITCH: u8 = 8;

const UNUSED: u8 = 0;
const RECEIVING: u8 = 1;
const OPENED: u8 = 2;
const COPYING: u8 = 3;
const SEALED: u8 = 4;
const REOPENED: u8 = 5;
const RETIRED: u8 = 6;

impl SplitStep {
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Begin { attempt, rules } => {
                out.push(BEGIN);
                put_varint(out, *attempt);
                put_varint(out, u64::from(*rules));
            }
            Self::Seal { attempt } => {
                out.push(SEAL);
                put_varint(out, *attempt);
            }
            Self::Reopen { attempt } => {
                out.push(REOPEN);
                put_varint(out, *attempt);
            }
            Self::Retire => out.push(RETIRE),
            Self::Receive { floor } => {
                out.push(RECEIVE);
                put_varint_signed(out, floor.0);
            }
            Self::Copy(changes) => {
                out.push(COPY);
                changes.write(out);
            }
            Self::Open(opening) => {
                out.push(OPEN);
                put_varint_signed(out, opening.revision.0);
                put_varint_signed(out, opening.compacted.0);
                put_varint(out, opening.lease_number);
                out.push(u8::from(opening.has_sealed_copies));
                put_bytes(out, &opening.rules);
                put_bytes(out, &opening.versions);
            }
            Self::Switch(switch) => {
                out.push(SWITCH);
                switch.change.write(out);
                put_varint(out, switch.attempt);
                put_varint(out, switch.source.0);
                put_list(out, &switch.targets, |out, target| put_varint(out, target.0));
                put_varint(out, u64::from(switch.rules));
            }
        }
    }

    pub(crate) fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("split step")? {
            BEGIN => Self::Begin { attempt: read_attempt(reader)?, rules: read_rule_count(reader)? },
            SEAL => Self::Seal { attempt: read_attempt(reader)? },
            REOPEN => Self::Reopen { attempt: read_attempt(reader)? },
            RETIRE => Self::Retire,
            RECEIVE => Self::Receive { floor: read_revision(reader)? },
            COPY => Self::Copy(ImportChanges::read(reader)?),
            OPEN => Self::Open(SplitOpening {
                revision: read_revision(reader)?,
                compacted: read_revision(reader)?,
                lease_number: reader.varint("number of the copies")?,
                has_sealed_copies: reader.flag("flag of sealed copies")?,
                rules: reader.bytes("rules")?,
                versions: reader.bytes("cluster versions")?,
            }),
            SWITCH => Self::Switch(SplitSwitch {
                change: TopologyChange::read(reader)?,
                attempt: read_attempt(reader)?,
                source: GroupId(reader.varint("source")?),
                targets: reader.list(|reader| reader.varint("target").map(GroupId))?,
                rules: read_rule_count(reader)?,
            }),
            _ => return Err(reader.error("split step")),
        })
    }
}

impl SplitState {
    /// Appends the encoded state.
    pub fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Unused => out.push(UNUSED),
            Self::Receiving(cursor) => {
                out.push(RECEIVING);
                cursor.write(out);
            }
            Self::Opened => out.push(OPENED),
            Self::Copying(source) => {
                out.push(COPYING);
                write_source(out, source);
            }
            Self::Sealed(source, seal) => {
                out.push(SEALED);
                write_source(out, source);
                put_varint_signed(out, seal.revision.0);
                put_varint_signed(out, seal.last.0);
                out.push(u8::from(seal.is_drained));
            }
            Self::Reopened { attempt } => {
                out.push(REOPENED);
                put_varint(out, *attempt);
            }
            Self::Retired => out.push(RETIRED),
        }
    }

    /// Reads a state.
    pub fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8("split state")? {
            UNUSED => Self::Unused,
            RECEIVING => Self::Receiving(ImportCursor::read(reader)?),
            OPENED => Self::Opened,
            COPYING => Self::Copying(read_source(reader)?),
            SEALED => {
                let source = read_source(reader)?;
                let (revision, last) = (read_revision(reader)?, read_revision(reader)?);
                Self::Sealed(source, SplitSeal { revision, last, is_drained: reader.flag("drained flag")? })
            }
            REOPENED => Self::Reopened { attempt: read_attempt(reader)? },
            RETIRED => Self::Retired,
            _ => return Err(reader.error("split state")),
        })
    }
}

fn write_source(out: &mut Vec<u8>, source: &SplitSource) {
    put_varint(out, source.attempt);
    put_varint_signed(out, source.floor.0);
    out.push(u8::from(source.has_floor_events));
    put_varint(out, u64::from(source.rules));
}

fn read_source(reader: &mut Reader) -> Result<SplitSource, DecodeError> {
    Ok(SplitSource {
        attempt: read_attempt(reader)?,
        floor: read_revision(reader)?,
        has_floor_events: reader.flag("flag of the events at the floor")?,
        rules: read_rule_count(reader)?,
    })
}

fn read_attempt(reader: &mut Reader) -> Result<u64, DecodeError> {
    reader.varint("attempt of a split")
}

fn read_revision(reader: &mut Reader) -> Result<Revision, DecodeError> {
    reader.varint_signed("revision").map(Revision)
}
