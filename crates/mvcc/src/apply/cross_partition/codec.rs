//! The encoding of parts and evaluations, which the crate `txn` stores and sends as opaque bytes
//! (`docs/formats/txn.md`).

use base::codec::{put_varint, put_varint_signed};
use base::{DecodeError, Reader, Revision};
use bytes::Bytes;

use super::evaluation::{Compared, Evaluation, Refused};
use super::part::Part;
use crate::model::command::Op;
use crate::model::command_codec::{
    read_compare, read_flags, read_instance, read_op, write_compare, write_instance, write_op,
};
use crate::model::outcome_codec::{read_kv, read_kvs, write_kv, write_kvs};
use crate::model::reject::Reject;

const VERSION: u8 = 1;

fn put_number(out: &mut Vec<u8>, number: u32) {
    put_varint(out, u64::from(number));
}

fn read_number(reader: &mut Reader, what: &'static str) -> Result<u32, DecodeError> {
    let number = reader.varint(what)?;
    u32::try_from(number).map_err(|_| reader.error(what))
}

/// Each entry consumes input, so an excessive count fails at the end of the input.
fn read_list<T>(
    reader: &mut Reader,
    what: &'static str,
    read: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let mut list = Vec::new();
    for _ in 0..reader.varint(what)? {
        list.push(read(reader)?);
    }
    Ok(list)
}

fn begin(bytes: Bytes, what: &'static str) -> Result<Reader, DecodeError> {
    let mut reader = Reader::new(bytes);
    if reader.u8(what)? == VERSION { Ok(reader) } else { Err(reader.error(what)) }
}

fn put_levels(out: &mut Vec<u8>, nested_in: &[u32]) {
    put_varint(out, nested_in.len() as u64);
    nested_in.iter().for_each(|list| put_number(out, *list));
}

fn read_levels(reader: &mut Reader) -> Result<Vec<u32>, DecodeError> {
    read_list(reader, "levels of a transaction", |reader| read_number(reader, "list of operations"))
}

impl Part {
    /// Encodes it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        out.push(u8::from(self.counts_only));
        put_levels(&mut out, &self.nested_in);
        put_varint(&mut out, self.compares.len() as u64);
        for (number, level, compare) in &self.compares {
            put_number(&mut out, *number);
            put_number(&mut out, *level);
            write_compare(&mut out, compare);
        }
        put_varint(&mut out, self.ops.len() as u64);
        for (list, op) in &self.ops {
            put_number(&mut out, *list);
            write_op(&mut out, op);
        }
        put_varint(&mut out, self.ends.len() as u64);
        self.ends.iter().for_each(|lease| write_instance(&mut out, lease));
        put_number(&mut out, self.rules);
        out.push(u8::from(self.is_unauthorized));
        out.into()
    }

    /// Reads all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = begin(bytes, "version of a part")?;
        let [counts_only] = read_flags(&mut reader, "whether a part only counts")?;
        let nested_in = read_levels(&mut reader)?;
        let compares = read_list(&mut reader, "compares of a part", |reader| {
            Ok((read_number(reader, "compare")?, read_number(reader, "level")?, read_compare(reader)?))
        })?;
        let ops = read_list(&mut reader, "operations of a part", |reader| {
            let list = read_number(reader, "list of operations")?;
            match read_op(reader, 0, &mut 0)? {
                Op::Txn(_) | Op::Empty => Err(reader.error("operation of a part")),
                op => Ok((list, op)),
            }
        })?;
        let ends = read_list(&mut reader, "leases of a part", read_instance)?;
        let rules = read_number(&mut reader, "rules for a part")?;
        let [is_unauthorized] = read_flags(&mut reader, "whether a part is authorized")?;
        reader.finish("end of a part")?;
        Ok(Self { nested_in, compares, ops, counts_only, ends, rules, is_unauthorized })
    }
}

impl Evaluation {
    /// Encodes it.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = vec![VERSION];
        put_levels(&mut out, &self.nested_in);
        put_varint(&mut out, self.compared.len() as u64);
        for compared in &self.compared {
            put_number(&mut out, compared.number);
            put_number(&mut out, compared.level);
            out.push(u8::from(compared.found) | u8::from(compared.holds) << 1);
        }
        put_varint(&mut out, self.refused.len() as u64);
        for Refused { list, after, reject } in &self.refused {
            put_number(&mut out, *list);
            put_number(&mut out, after.map_or(0, |after| after + 1));
            out.push(reject.code());
        }
        put_varint(&mut out, self.counted);
        write_kvs(&mut out, &self.pairs);
        put_varint(&mut out, self.past.len() as u64);
        for (revision, kv) in &self.past {
            put_varint_signed(&mut out, revision.0);
            write_kv(&mut out, kv);
        }
        out.into()
    }

    /// Reads all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = begin(bytes, "version of an evaluation")?;
        let nested_in = read_levels(&mut reader)?;
        let compared = read_list(&mut reader, "compares of an evaluation", |reader| {
            let (number, level) = (read_number(reader, "compare")?, read_number(reader, "level")?);
            let flags = reader.u8("result of a compare")?;
            match flags {
                0..=3 => Ok(Compared { number, level, found: flags & 1 != 0, holds: flags & 2 != 0 }),
                _ => Err(reader.error("result of a compare")),
            }
        })?;
        let refused = read_list(&mut reader, "refusals of an evaluation", |reader| {
            let (list, after) = (read_number(reader, "list of operations")?, read_number(reader, "list before it")?);
            Ok(Refused { list, after: after.checked_sub(1), reject: Reject::read(reader)? })
        })?;
        let counted = reader.varint("keys to delete")?;
        let pairs = read_kvs(&mut reader)?;
        let past = read_list(&mut reader, "pairs at past revisions", |reader| {
            Ok((Revision(reader.varint_signed("revision")?), read_kv(reader)?))
        })?;
        reader.finish("end of an evaluation")?;
        Ok(Self { nested_in, compared, refused, counted, pairs, past })
    }
}
