//! The encoding of parts and evaluations, which the crate `txn` stores and sends as opaque bytes
//! (`docs/formats/txn.md`).

use base::{Code, DecodeError, Reader, codec, put};
use bytes::Bytes;

use super::evaluation::{Compared, Evaluation, Refused};
use super::part::Part;
use crate::model::command::Op;

const VERSION: u8 = 1;

impl Part {
    /// Encodes it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        self.put(&mut out);
        out.into()
    }

    /// Reads all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::versioned(bytes, VERSION, "version of a part")?.read_last("end of a part")
    }
}

impl Evaluation {
    /// Encodes it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        self.put(&mut out);
        out.into()
    }

    /// Reads all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        Reader::versioned(bytes, VERSION, "version of an evaluation")?.read_last("end of an evaluation")
    }
}

codec!(struct Part { counts_only, nested_in, compares, ops: read_ops, ends, rules, is_unauthorized });
codec!(struct Evaluation { nested_in, compared, refused, counted, pairs, past });

/// A part has no nested transactions: their operations are in its lists.
fn read_ops(reader: &mut Reader, what: &'static str) -> Result<Vec<(u32, Op)>, DecodeError> {
    reader.list(|reader| reader.read_if(what, |(_, op): &(u32, Op)| !matches!(op, Op::Txn(_) | Op::Empty)))
}

impl Code for Compared {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.number, self.level, [self.found, self.holds]);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        let (number, level, [found, holds]): (_, _, [bool; 2]) = reader.read(what)?;
        Ok(Self { number, level, found, holds })
    }
}

impl Code for Refused {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.list, self.after.map_or(0, |after| after + 1), self.reject);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        let (list, after, reject): (_, u32, _) = reader.read(what)?;
        Ok(Self { list, after: after.checked_sub(1), reject })
    }
}
