//! A partition's vote on a batch: its requests, and the pairs of their keys before the first of them.
//!
//! Invariant: a vote has every value, old or new, that a request compares or returns. It omits the others, since it is
//! stored until the batch is forgotten.

use std::collections::{BTreeMap, BTreeSet};

use base::codec::{put_bytes, put_list};
use base::{Code, DecodeError, Fault, Reader};
use bytes::Bytes;

use super::{BATCH, read_size, read_slots};
use crate::apply::cross_partition::evaluation::lease_of;
use crate::apply::cross_partition::part::Part;
use crate::metadata::lease::accepts_keys;
use crate::model::command::{CompareTarget, Op};
use crate::model::outcome::KeyValue;
use crate::read::scan;
use crate::store::engine::View;
use crate::store::rows;

/// The bytes of stored values that one request may need from a partition. A request that needs more is skipped.
const VALUE_BYTES_MAX: usize = 16 * 1024;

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
pub(crate) fn vote(view: &dyn View, size: u8, parts: Vec<(u8, Part)>) -> Result<Bytes, Fault> {
    let (mut pairs, mut with_values, mut requests) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
    for (slot, part) in parts {
        let runs = part.is_batchable() && has_leases(view, &part)? && read(view, &part, &mut pairs)? <= VALUE_BYTES_MAX;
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
    let existing: Vec<KeyValue> = pairs.into_values().flatten().collect();
    put_list(&mut out, existing, |out, kv| KeyValue { value: needed(&kv.key, kv.value), ..kv }.put(out));
    Ok(out.into())
}

/// Each key of a request, and whether its value is needed.
fn keys(part: &Part) -> impl Iterator<Item = (&Bytes, bool)> {
    let compared = part.compares.iter().map(|(_, _, it)| (&it.key, matches!(it.target, CompareTarget::Value(_))));
    compared.chain(part.operation_keys())
}

fn has_leases(view: &dyn View, part: &Part) -> Result<bool, Fault> {
    for lease in part.ops.iter().filter_map(|(_, op)| lease_of(op)) {
        if !accepts_keys(view, lease)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Adds the keys of a request to `pairs`, and returns the size of the values that it needs.
fn read(view: &dyn View, part: &Part, pairs: &mut BTreeMap<Bytes, Option<KeyValue>>) -> Result<usize, Fault> {
    let mut value_bytes = 0;
    for (key, needs_value) in keys(part) {
        if !pairs.contains_key(key) {
            let row = scan::point(view, key, None)?;
            pairs.insert(key.clone(), row.map(|row| rows::read_version(key.clone(), &row)).transpose()?);
        }
        if needs_value && let Some(kv) = &pairs[key] {
            value_bytes += kv.value.len();
        }
    }
    Ok(value_bytes)
}
