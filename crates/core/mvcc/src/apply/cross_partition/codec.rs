//! The encoding of parts and evaluations, which the crate `txn` stores and sends as opaque bytes
//! (`docs/formats/txn.md`).

use base::{Code, DecodeError, Reader, codec, put};
use bytes::Bytes;

use super::evaluation::{Compared, Evaluation, Refused};
use super::part::{Ops, Part};
use super::reads::{Counted, Reads};
use crate::model::command::Op;

const VERSION: u8 = 1;
/// The version of an evaluation that omits keys, or has no reads at all. Version 2 is that of a batch.
const PARTIAL_READS_VERSION: u8 = 3;
/// The initial capacity for a few compares or their results.
const USUAL_BYTES: usize = 128;

impl Part {
    /// Encodes it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(USUAL_BYTES + self.ops.iter().map(|(_, op)| op.size_hint()).sum::<usize>());
        out.push(VERSION);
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
    /// Encodes it, in the first version that can express it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        // Every replica encodes this one for each part that only writes.
        if *self == Self::default() {
            return Bytes::from_static(&[VERSION, 0, 0, 0, 0, 0, 0]);
        }
        let whole = self.reads.as_ref().filter(|reads| reads.omitted.is_empty());
        let mut out = Vec::with_capacity(USUAL_BYTES);
        out.push(if whole.is_some() { VERSION } else { PARTIAL_READS_VERSION });
        put!(&mut out, self.nested_in, self.compared, self.refused);
        match whole {
            Some(reads) => put!(&mut out, reads.counted, reads.pairs, reads.past),
            None => self.reads.put(&mut out),
        }
        out.into()
    }

    /// Reads all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let is_known = |version: &u8| [VERSION, PARTIAL_READS_VERSION].contains(version);
        let version = reader.read_if("version of an evaluation", is_known)?;
        let (nested_in, compared, refused) = reader.read("evaluation")?;
        let reads = if version == VERSION {
            let (counted, pairs, past) = reader.read("reads of an evaluation")?;
            Some(Reads { counted, pairs, past, omitted: Vec::new() })
        } else {
            reader.read("reads of an evaluation")?
        };
        reader.finish("end of an evaluation")?;
        Ok(Self { nested_in, compared, refused, reads })
    }
}

codec!(struct Part { counts_only, nested_in, compares, ops: read_ops, ends, rules, is_unauthorized });
codec!(struct Reads { counted, pairs, past, omitted });
codec!(struct Counted { revision, key, range_end });

/// A part has no nested transactions: their operations are in its lists.
fn read_ops(reader: &mut Reader, what: &'static str) -> Result<Ops, DecodeError> {
    let is_flat = |(_, op): &(u32, Op)| !matches!(op, Op::Txn(_) | Op::Empty);
    (0..reader.varint(what)?).map(|_| reader.read_if(what, is_flat)).collect()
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
