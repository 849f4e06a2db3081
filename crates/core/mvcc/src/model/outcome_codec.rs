//! The encoding of outcomes. Outcomes are not stored; a holder sends one in reply to a remote write. Cross-partition
//! evaluations use the same encoding of key-value pairs.
//!
//! Invariant: `decode(encode(o)) == o`; other input returns an error and never panics. Byte strings are slices of the
//! input.

use base::limits::TXN_DEPTH_MAX;
use base::{Code, DecodeError, Reader, codec, put};
use bytes::Bytes;

use crate::model::outcome::{
    CompactResult, DeleteResult, KeyValue, LeaseGrantResult, OpOutcome, OpResult, Outcome, OutcomeResult, PutResult,
    RangeResult, TxnResult,
};

const VERSION: u8 = 1;

// The tags of the results of operations.
const PUT: u8 = 1;
const DELETE_RANGE: u8 = 2;
const TXN: u8 = 3;
const RANGE: u8 = 5;

impl Outcome {
    /// Encodes the outcome.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(64);
        put!(&mut out, VERSION, self);
        out.into()
    }

    /// Reads the bytes of an outcome.
    pub fn decode(input: Bytes) -> Result<Self, DecodeError> {
        Reader::versioned(input, VERSION, "outcome version")?.read_last("end of outcome")
    }
}

codec!(struct Outcome { revision, result });
codec!(enum OutcomeResult {
    0 => Rejected(reject),
    PUT => Put(put),
    DELETE_RANGE => DeleteRange(delete),
    TXN => Txn(txn),
    4 => Compact(compact),
    6 => ResponseTooLarge,
    7 => LeaseGrant(grant),
    8 => LeaseRevoke,
    9 => LeaseExpire(count),
    10 => LeaseCheckpoint(count),
    11 => Alarm(is_changed),
    12 => Member,
    13 => ClusterVersion,
    14 => Auth,
    15 => Transaction,
    16 => Rule,
    17 => ReserveRevisions,
    18 => LeaseSeal(is_sealed),
    19 => Topology(is_replaced),
    20 => Import(cursor),
    21 => Split(state),
    22 => Merge(own, other),
    23 => Limit(is_changed),
    24 => Replication(is_accepted),
    25 => Journal(is_appended),
    26 => LeaseClosing(noted),
    27 => Settled(committed_at),
});
codec!(struct KeyValue { key, create_revision, mod_revision, version, lease, value });
codec!(struct PutResult { prev_kv });
codec!(struct DeleteResult { deleted, prev_kvs });
codec!(struct RangeResult { more, count, kvs });
codec!(struct CompactResult { compacted });
codec!(struct LeaseGrantResult { id, ttl_s });

impl Code for TxnResult {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.succeeded, self.responses.len());
        for OpOutcome { revision, result } in &self.responses {
            match result {
                OpResult::Range(range) => put!(out, revision, RANGE, range),
                OpResult::Put(put) => put!(out, revision, PUT, put),
                OpResult::DeleteRange(delete) => put!(out, revision, DELETE_RANGE, delete),
                OpResult::Txn(nested) => put!(out, revision, TXN, nested),
            }
        }
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        read_txn(reader, 0)
    }
}

fn read_txn(reader: &mut Reader, depth: usize) -> Result<TxnResult, DecodeError> {
    if depth >= TXN_DEPTH_MAX {
        return Err(reader.error("transaction depth"));
    }
    let succeeded = reader.read("succeeded")?;
    let responses = reader.list(|reader| {
        let revision = reader.read("operation revision")?;
        let result = match reader.u8("operation kind")? {
            RANGE => OpResult::Range(reader.read("range")?),
            PUT => OpResult::Put(reader.read("put")?),
            DELETE_RANGE => OpResult::DeleteRange(reader.read("delete")?),
            TXN => OpResult::Txn(read_txn(reader, depth + 1)?),
            _ => return Err(reader.error("operation kind")),
        };
        Ok(OpOutcome { revision, result })
    })?;
    Ok(TxnResult { succeeded, responses })
}
