//! A partition's vote on a batch: its requests, and the pairs of their keys before the first of them.
//!
//! Invariant: a vote has every value, old or new, that a request compares or returns. It omits the others, since it is
//! stored until the batch is forgotten.

use std::collections::{BTreeMap, BTreeSet};

use base::codec::{put_bytes, put_list};
use base::{ClusterVersion, Code, DecodeError, Fault, Reader};
use bytes::Bytes;

use super::{BATCH, read_size, read_slots};
use crate::apply::cross_partition::part::Part;
use crate::apply::legacy::rules;
use crate::metadata::lease::accepts_keys;
use crate::model::command::{CompareTarget, Op};
use crate::model::outcome::KeyValue;
use crate::read::scan;
use crate::store::engine::View;
use crate::store::rows;

/// The bytes of stored values that one request may need from a partition. A request that needs more is skipped.
const VALUE_BYTES_MAX: usize = 16 * 1024;
/// The bytes of stored values that all requests may replace or delete in a partition. One entry moves them to history,
/// so they are in memory together. A request that does not fit is skipped.
const REPLACED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The stored pair of each key, with the length of its value. A value is kept only if a request needs it.
type Pairs = BTreeMap<Bytes, Option<(KeyValue, usize)>>;

pub(super) struct Vote {
    pub(super) size: u8,
    /// `None` for a request that must be skipped.
    pub(super) requests: Vec<(u8, Option<Part>)>,
    pub(super) pairs: Vec<KeyValue>,
}

impl Vote {
    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let size = read_size(&mut reader)?;
        let part = |reader: &mut Reader| Part::decode(reader.bytes("request in a vote")?);
        let requests = read_slots(&mut reader, size, |reader| reader.option(part))?;
        let pairs = reader.read("pairs in a vote")?;
        reader.finish("end of the vote on a batch")?;
        Ok(Self { size, requests, pairs })
    }
}

/// Returns the encoded vote. `view` shows the state just before the batch.
pub(crate) fn vote(view: &dyn View, version: ClusterVersion, size: u8, parts: Vec<(u8, Part)>) -> Result<Bytes, Fault> {
    let (mut pairs, mut with_values, mut requests) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
    let mut bytes_left = if rules::has_unbounded_batches(version) { usize::MAX } else { REPLACED_BYTES_MAX };
    for (slot, part) in parts {
        let can_run =
            part.is_batchable() && has_leases(view, &part)? && read(view, &part, &mut pairs)? <= VALUE_BYTES_MAX;
        let replaced = replaced_bytes(&part, &pairs);
        let runs = can_run && replaced <= bytes_left;
        bytes_left -= if runs { replaced } else { 0 };
        with_values.extend(keys(&part).filter(|(_, needs_value)| runs && *needs_value).map(|(key, _)| key.clone()));
        requests.push((slot, runs.then_some(part)));
    }
    let needed = |key: &Bytes, value: Bytes| if with_values.contains(key) { value } else { Bytes::new() };
    let mut out = Vec::with_capacity(128 * requests.len());
    out.extend([BATCH, size]);
    put_list(&mut out, requests, |out, (slot, part)| {
        out.extend([slot, u8::from(part.is_some())]);
        let Some(mut part) = part else { return };
        for (_, op) in &mut part.ops {
            if let Op::Put(put) = op {
                put.value = needed(&put.key, std::mem::take(&mut put.value));
            }
        }
        put_bytes(out, &part.encode());
    });
    let existing: Vec<KeyValue> = pairs.into_values().flatten().map(|(kv, _)| kv).collect();
    put_list(&mut out, existing, |out, kv| KeyValue { value: needed(&kv.key, kv.value), ..kv }.put(out));
    Ok(out.into())
}

/// Each key of a request, and whether its value is needed.
fn keys(part: &Part) -> impl Iterator<Item = (&Bytes, bool)> {
    let compared = part.compares.iter().map(|(_, _, it)| (&it.key, matches!(it.target, CompareTarget::Value(_))));
    compared.chain(part.operation_keys())
}

fn has_leases(view: &dyn View, part: &Part) -> Result<bool, Fault> {
    for lease in part.puts().map(|put| put.lease).filter(|lease| lease.0 != 0) {
        if !accepts_keys(view, lease)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Adds the keys of a request to `pairs`, and returns the size of the values that it needs.
fn read(view: &dyn View, part: &Part, pairs: &mut Pairs) -> Result<usize, Fault> {
    let mut value_bytes = 0;
    for (key, needs_value) in keys(part) {
        let keeps = |length: usize| needs_value && value_bytes + length <= VALUE_BYTES_MAX;
        let lacks_value = |(kv, length): &(KeyValue, usize)| keeps(*length) && kv.value.len() < *length;
        if pairs.get(key).is_none_or(|pair| pair.as_ref().is_some_and(lacks_value)) {
            let kv = scan::point(view, key, None)?.map(|row| rows::read_version(key.clone(), &row)).transpose()?;
            let pair = kv.map(|kv| {
                let length = kv.value.len();
                // A slice could keep a whole block of the engine in memory.
                let value = if keeps(length) { Bytes::copy_from_slice(&kv.value) } else { Bytes::new() };
                (KeyValue { value, ..kv }, length)
            });
            pairs.insert(key.clone(), pair);
        }
        if needs_value && let Some((_, length)) = &pairs[key] {
            value_bytes += length;
        }
    }
    Ok(value_bytes)
}

/// The size of the stored values that a request replaces or deletes, in all its branches.
fn replaced_bytes(part: &Part, pairs: &Pairs) -> usize {
    let written = part.ops.iter().filter_map(|(_, op)| match op {
        Op::Put(put) => pairs.get(&put.key),
        Op::DeleteRange(delete) => pairs.get(&delete.key),
        Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => None,
    });
    written.flatten().map(|(_, length)| length).sum()
}
