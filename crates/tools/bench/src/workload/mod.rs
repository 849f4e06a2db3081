//! Generates the [`Operation`]s of a workload and validates their responses.
//!
//! Invariant: an operation is ready to send, including its framing. Fixed-length requests are encoded once, and only
//! keys and value stamps are written into a copy ([`crate::template`]). Compare-and-swap carries a revision of variable
//! length, so it is encoded each time.

use api::etcdserverpb::{
    Compare, LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, compare, request_op,
};
use base::Prng;
use bytes::Bytes;
use clap::ValueEnum;
use prost::Message;

use crate::client::{Call, CallError, framed};
use crate::keys::{KeyPattern, KeySpace, Picker};
use crate::template::{self, Template};

/// One million, the unit of the read ratio.
const PPM: u64 = 1_000_000;
/// Time to live of leases, in seconds: none runs out while it is measured.
const LEASE_TTL_SECONDS: i64 = 3600;

/// A kind of load.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Workload {
    /// Write one key.
    Put,
    /// Read one key (linearizable).
    Get,
    /// Read one key from the contacted server's local state (serializable).
    StaleGet,
    /// Read --range-keys consecutive keys (linearizable).
    Range,
    /// Write two keys in one transaction.
    Txn,
    /// Write one key if its revision has not changed since it was last seen (compare-and-swap).
    Cas,
    /// Mix get and put according to --read-ratio.
    Mixed,
    /// Grant a lease, then write one key attached to it.
    Lease,
    /// Write one key and measure the time until each watcher receives the event (see --watchers).
    Watch,
}

impl Workload {
    /// The name used on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::StaleGet => "stale-get",
            Self::Range => "range",
            Self::Txn => "txn",
            Self::Cas => "cas",
            Self::Mixed => "mixed",
            Self::Lease => "lease",
            Self::Watch => "watch",
        }
    }
}

/// The fixed properties of a run's requests.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    /// The keys touched.
    pub(crate) keys: KeySpace,
    /// The order they are touched in.
    pub(crate) pattern: KeyPattern,
    /// The skew of [`KeyPattern::Zipf`].
    pub(crate) skew: f64,
    /// Bytes in each value.
    pub(crate) value_bytes: usize,
    /// Keys read by one range; at most the whole key space.
    pub(crate) range_keys: u64,
    /// Share of reads in [`Workload::Mixed`], in `0.0..=1.0`.
    pub(crate) read_ratio: f64,
    /// Seed of the random number generator.
    pub(crate) seed: u64,
}

/// One request, and what is needed to understand its response.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    /// A call that must succeed first.
    pub(crate) before: Option<(Call, Bytes)>,
    /// The number that its values carry.
    pub(crate) stamp: u64,
    /// The method.
    pub(crate) call: Call,
    /// The request with its gRPC frame header.
    pub(crate) framed: Bytes,
    expected: Expected,
}

/// What the response to an operation is checked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Expected {
    Written { key: u64 },
    Read { keys: u64 },
    WrittenTwo { first: u64, second: u64 },
    Swapped { key: u64 },
}

/// How a successful response counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    /// The operation had its intended effect.
    Done,
    /// A valid response without effect: a read that found fewer keys than requested, or a swap that lost.
    Missed,
}

/// Makes the operations of one service under load; keeps the revisions it has seen for compare-and-swap.
pub(crate) struct Generator {
    shape: Shape,
    workload: Option<Workload>,
    picker: Picker,
    prng: Prng,
    /// Generates lease IDs. They differ between runs, because leases of an earlier run may still exist.
    leases: Prng,
    sequence: u64,
    templates: Templates,
    /// Last seen mod revision by key number, 0 for none; empty unless compare-and-swap will need it.
    revisions: Vec<i64>,
}

impl Generator {
    /// A generator that first writes every key once, until [`Self::select`] gives it a workload.
    pub(crate) fn new(shape: Shape, remember_revisions: bool) -> Self {
        let count = shape.keys.count();
        let remembered = if remember_revisions { usize::try_from(count).expect("bounded by the arguments") } else { 0 };
        Self {
            workload: None,
            picker: Picker::new(KeyPattern::Sequential, count, shape.skew),
            prng: Prng::new(shape.seed),
            leases: Prng::new(getrandom::u64().expect("the operating system provides random numbers")),
            sequence: 0,
            templates: Templates::new(&shape),
            revisions: vec![0; remembered],
            shape,
        }
    }

    /// Switches to another workload.
    pub(crate) fn select(&mut self, workload: Workload) {
        // A range must start where enough keys follow.
        let starts = match workload {
            Workload::Range => self.shape.keys.count() - self.shape.range_keys + 1,
            Workload::Put
            | Workload::Get
            | Workload::StaleGet
            | Workload::Txn
            | Workload::Cas
            | Workload::Mixed
            | Workload::Lease
            | Workload::Watch => self.shape.keys.count(),
        };
        self.workload = Some(workload);
        self.picker = Picker::new(self.shape.pattern, starts, self.shape.skew);
    }

    /// The next operation.
    pub(crate) fn next_operation(&mut self) -> Operation {
        self.sequence += 1;
        let key = self.picker.pick(&mut self.prng);
        match self.workload {
            None | Some(Workload::Put | Workload::Watch) => self.put(key),
            Some(Workload::Get) => self.get(key),
            Some(Workload::StaleGet) => self.stale_get(key),
            Some(Workload::Range) => {
                let keys = self.shape.range_keys;
                let framed = self.templates.range.filled(&self.shape.keys, &[key, key + keys], self.sequence);
                self.operation(Call::Range, framed, Expected::Read { keys })
            }
            Some(Workload::Txn) => self.put_two(key),
            Some(Workload::Cas) => self.swap(key),
            Some(Workload::Mixed) if self.prng.below(PPM) < self.read_ppm() => self.get(key),
            Some(Workload::Mixed) => self.put(key),
            Some(Workload::Lease) => self.grant_and_put(key),
        }
    }

    fn operation(&self, call: Call, framed: Bytes, expected: Expected) -> Operation {
        Operation { before: None, stamp: self.sequence, call, framed, expected }
    }

    /// An operation that any single healthy server can serve.
    pub(crate) fn probe(&self) -> Operation {
        self.stale_get(0)
    }

    /// Validates a response and records its revision.
    ///
    /// # Errors
    /// [`CallError::Protocol`] if the message is not a valid response to the call.
    pub(crate) fn settle(&mut self, operation: &Operation, response: Bytes) -> Result<Effect, CallError> {
        match operation.expected {
            Expected::Written { key } => {
                let response = WriteResponseView::decode(response).map_err(|error| malformed(&error))?;
                self.remember(key, response.revision()?);
                Ok(Effect::Done)
            }
            Expected::Read { keys } => {
                let response = ReadResponseView::decode(response).map_err(|error| malformed(&error))?;
                let found = response.pairs.len() as u64;
                Ok(if found == keys { Effect::Done } else { Effect::Missed })
            }
            Expected::WrittenTwo { first, second } => {
                let response = TxnResponseView::decode(response).map_err(|error| malformed(&error))?;
                let revision = response.revision()?;
                self.remember(first, revision);
                self.remember(second, revision);
                Ok(Effect::Done)
            }
            Expected::Swapped { key } => {
                let response = TxnResponseView::decode(response).map_err(|error| malformed(&error))?;
                if response.succeeded {
                    self.remember(key, response.revision()?);
                    return Ok(Effect::Done);
                }
                // The failure branch read the key, so the next swap uses its current revision.
                let pair = response.responses.first().and_then(|response| response.range.as_ref()?.pairs.first());
                self.remember(key, pair.map_or(0, |pair| pair.mod_revision));
                Ok(Effect::Missed)
            }
        }
    }

    fn put(&self, key: u64) -> Operation {
        let framed = self.templates.put.filled(&self.shape.keys, &[key], self.sequence);
        self.operation(Call::Put, framed, Expected::Written { key })
    }

    fn get(&self, key: u64) -> Operation {
        let framed = self.templates.get.filled(&self.shape.keys, &[key], self.sequence);
        self.operation(Call::Range, framed, Expected::Read { keys: 1 })
    }

    fn stale_get(&self, key: u64) -> Operation {
        let framed = self.templates.stale_get.filled(&self.shape.keys, &[key], self.sequence);
        self.operation(Call::Range, framed, Expected::Read { keys: 1 })
    }

    fn put_two(&mut self, first: u64) -> Operation {
        // A transaction may not put a key twice, so the second is any other.
        let count = self.shape.keys.count();
        let second = (first + 1 + self.prng.below(count - 1)) % count;
        assert_ne!(first, second, "two keys out of {count}");
        let framed = self.templates.txn.filled(&self.shape.keys, &[first, second], self.sequence);
        self.operation(Call::Txn, framed, Expected::WrittenTwo { first, second })
    }

    fn grant_and_put(&mut self, number: u64) -> Operation {
        // The client chooses the lease ID, so the put can be encoded before the grant completes.
        let id = i64::try_from(self.leases.next_u64() >> 1).expect("63 bits").max(1);
        let grant = LeaseGrantRequest { ttl: LEASE_TTL_SECONDS, id };
        let key = self.shape.keys.key(number).into();
        let put =
            PutRequest { key, value: self.templates.value(self.sequence).into(), lease: id, ..Default::default() };
        let before = Some((Call::LeaseGrant, framed(&grant)));
        let expected = Expected::Written { key: number };
        Operation { before, ..self.operation(Call::Put, framed(&put), expected) }
    }

    fn swap(&self, number: u64) -> Operation {
        let key = self.shape.keys.key(number);
        let known = usize::try_from(number).ok().and_then(|number| self.revisions.get(number));
        let condition = Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Mod.into(),
            key: key.clone().into(),
            target_union: Some(compare::TargetUnion::ModRevision(known.copied().unwrap_or(0))),
            ..Compare::default()
        };
        let value = self.templates.value(self.sequence);
        let put = PutRequest { key: key.clone().into(), value: value.into(), ..PutRequest::default() };
        let read = RangeRequest { key: key.into(), ..RangeRequest::default() };
        let message = TxnRequest {
            compare: vec![condition],
            success: vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
            failure: vec![RequestOp { request: Some(request_op::Request::RequestRange(read)) }],
        };
        self.operation(Call::Txn, framed(&message), Expected::Swapped { key: number })
    }

    fn remember(&mut self, key: u64, revision: i64) {
        let slot = usize::try_from(key).ok().and_then(|key| self.revisions.get_mut(key));
        if let Some(slot) = slot {
            // Responses of concurrent writes may arrive in either order; a key's revision only grows.
            *slot = (*slot).max(revision);
        }
    }

    fn read_ppm(&self) -> u64 {
        (self.shape.read_ratio * PPM as f64) as u64
    }
}

/// Every request whose length is the same each time.
struct Templates {
    put: Template,
    get: Template,
    stale_get: Template,
    range: Template,
    txn: Template,
    value: Vec<u8>,
}

impl Templates {
    fn new(shape: &Shape) -> Self {
        let value = template::random_value(shape.value_bytes, shape.seed);
        let key_bytes = shape.keys.key_bytes();
        let slot = |index| template::key_marker(index, key_bytes);
        let put = |index| PutRequest {
            key: slot(index).into(),
            value: template::value_marker(&value).into(),
            ..PutRequest::default()
        };
        let put_operation = |index| RequestOp { request: Some(request_op::Request::RequestPut(put(index))) };
        let get = RangeRequest { key: slot(0).into(), ..RangeRequest::default() };
        let stale_get = RangeRequest { serializable: true, ..get.clone() };
        let range = RangeRequest { range_end: slot(1).into(), ..get.clone() };
        let txn = TxnRequest { success: vec![put_operation(0), put_operation(1)], ..TxnRequest::default() };
        Self {
            put: Template::new(&put(0), key_bytes, &value),
            get: Template::new(&get, key_bytes, &[]),
            stale_get: Template::new(&stale_get, key_bytes, &[]),
            range: Template::new(&range, key_bytes, &[]),
            txn: Template::new(&txn, key_bytes, &value),
            value,
        }
    }

    fn value(&self, sequence: u64) -> Vec<u8> {
        let mut value = self.value.clone();
        template::stamp(&mut value, sequence);
        value
    }
}

fn malformed(error: &prost::DecodeError) -> CallError {
    CallError::Protocol(format!("malformed message: {error}"))
}

// Views of the responses with only the fields that are used. prost skips the others without copying them, which saves
// most of the cost of a range. Field numbers are those of rpc.proto.

#[derive(Clone, PartialEq, Message)]
struct Header {
    #[prost(int64, tag = "3")]
    revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct WriteResponseView {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
}

impl WriteResponseView {
    fn revision(&self) -> Result<i64, CallError> {
        revision_of(self.header.as_ref())
    }
}

#[derive(Clone, PartialEq, Message)]
struct Pair {
    #[prost(int64, tag = "3")]
    mod_revision: i64,
}

#[derive(Clone, PartialEq, Message)]
struct ReadResponseView {
    #[prost(message, repeated, tag = "2")]
    pairs: Vec<Pair>,
}

#[derive(Clone, PartialEq, Message)]
struct InnerResponseView {
    #[prost(message, optional, tag = "1")]
    range: Option<ReadResponseView>,
}

#[derive(Clone, PartialEq, Message)]
struct TxnResponseView {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(bool, tag = "2")]
    succeeded: bool,
    #[prost(message, repeated, tag = "3")]
    responses: Vec<InnerResponseView>,
}

impl TxnResponseView {
    fn revision(&self) -> Result<i64, CallError> {
        revision_of(self.header.as_ref())
    }
}

/// The revision of a write; every service fills the header of these responses.
fn revision_of(header: Option<&Header>) -> Result<i64, CallError> {
    let revision = header.map_or(0, |header| header.revision);
    if revision <= 0 {
        return Err(CallError::Protocol("a write answered without a revision".to_owned()));
    }
    Ok(revision)
}

#[cfg(test)]
mod tests;
