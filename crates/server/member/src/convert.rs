//! Conversions between the wire types of the etcd API and those of the state machine and the watch hub.

mod users;

use api::sinew::v1;
use api::{etcdserverpb as pb, mvccpb};
use base::limits::{WATCHES_MAX, WATCHES_PER_STREAM_MAX};
use base::{LeaseId, Revision};
use bytes::Bytes;
use mvcc::{
    Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, DeleteResult, Event, EventKind, KeyValue,
    Limit, LimitSubject, Op, OpOutcome, OpResult, Put, PutResult, RangeRequest, RangeResult, Reject, Resource,
    SortOrder, SortTarget, Txn, TxnResult,
};
use watch_hub::{Create, NO_WATCH, Refused, Response, ResponseKind};

use crate::errors::{self, BadTxn, Error};
pub use users::{granted_permission, import_users, permission, stored_users, users_request};

/// A transaction that nests deeper is rejected before further processing. prost itself stops at 100 levels of messages,
/// and each transaction takes two.
const DEPTH_MAX: usize = base::limits::TXN_DEPTH_MAX;

/// Converts a limit that is set at `now_ms` from its wire type.
pub fn limit(limit: v1::Limit, now_ms: u64) -> Result<Limit, Error> {
    let invalid = |reason: String| Error::invalid(format!("sinew: {reason}"));
    let subject = match limit.subject.ok_or_else(|| invalid("a limit needs a prefix, a user or an address".into()))? {
        v1::limit::Subject::Prefix(prefix) => LimitSubject::Prefix(prefix),
        v1::limit::Subject::User(user) => LimitSubject::User(user),
        v1::limit::Subject::Address(range) => LimitSubject::Addresses(range.parse().map_err(invalid)?),
    };
    let mut bounds = std::collections::BTreeMap::new();
    for v1::LimitBound { resource, max, .. } in limit.bounds {
        if Resource::named(&resource).is_none_or(|known| bounds.insert(known, max).is_some()) {
            let known = Resource::ALL.map(Resource::name).join(", ");
            return Err(invalid(format!("the resource {resource:?} is unknown or repeated; choose among {known}")));
        }
    }
    let expires_ms = (limit.duration_ms > 0).then(|| now_ms.saturating_add(limit.duration_ms));
    Ok(Limit { name: limit.name, subject, bounds, is_observed: limit.observe, expires_ms })
}

/// Converts a limit to its wire type, with its remaining duration and its usage.
pub(crate) fn limit_message(limit: &Limit, now_ms: u64, mut used: impl FnMut(Resource) -> f64) -> v1::Limit {
    let bound = |(resource, max): (&Resource, &u64)| v1::LimitBound {
        resource: resource.name().to_owned(),
        max: *max,
        used: used(*resource),
    };
    v1::Limit {
        name: limit.name.clone(),
        subject: Some(match &limit.subject {
            LimitSubject::Prefix(prefix) => v1::limit::Subject::Prefix(prefix.clone()),
            LimitSubject::User(user) => v1::limit::Subject::User(user.clone()),
            LimitSubject::Addresses(range) => v1::limit::Subject::Address(range.to_string()),
        }),
        bounds: limit.bounds.iter().map(bound).collect(),
        observe: limit.is_observed,
        duration_ms: limit.expires_ms.map_or(0, |expires_ms| expires_ms.saturating_sub(now_ms).max(1)),
    }
}

/// Converts a range request from its wire type.
pub fn range_request(request: pb::RangeRequest) -> RangeRequest {
    RangeRequest {
        key: request.key,
        range_end: request.range_end,
        limit: request.limit,
        revision: Revision(request.revision),
        sort_order: match request.sort_order {
            0 => SortOrder::None,
            1 => SortOrder::Ascend,
            2 => SortOrder::Descend,
            _ => SortOrder::Unknown,
        },
        sort_target: match request.sort_target {
            0 => SortTarget::Key,
            1 => SortTarget::Version,
            2 => SortTarget::Create,
            3 => SortTarget::Mod,
            4 => SortTarget::Value,
            _ => SortTarget::Unknown,
        },
        serializable: request.serializable,
        keys_only: request.keys_only,
        count_only: request.count_only,
        skips_count: false,
        min_mod_revision: Revision(request.min_mod_revision),
        max_mod_revision: Revision(request.max_mod_revision),
        min_create_revision: Revision(request.min_create_revision),
        max_create_revision: Revision(request.max_create_revision),
    }
}

/// Converts a put request from its wire type.
pub fn put_request(request: pb::PutRequest) -> Put {
    Put {
        key: request.key,
        value: request.value,
        lease: LeaseId(request.lease),
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    }
}

/// Converts a delete request from its wire type.
pub fn delete_request(request: pb::DeleteRangeRequest) -> DeleteRange {
    DeleteRange { key: request.key, range_end: request.range_end, prev_kv: request.prev_kv }
}

/// Converts a compaction request from its wire type.
pub fn compact_request(request: &pb::CompactionRequest) -> Command {
    Command::Compact(Compact { revision: Revision(request.revision) })
}

/// Converts a transaction from its wire type, unless it is malformed or nested too deeply.
pub fn txn_request(request: pb::TxnRequest) -> Result<Txn, BadTxn> {
    txn_at(request, 0)
}

fn txn_at(request: pb::TxnRequest, depth: usize) -> Result<Txn, BadTxn> {
    if depth > DEPTH_MAX {
        return Err(BadTxn::TooDeep);
    }
    let ops = |ops: Vec<pb::RequestOp>| ops.into_iter().map(|op| op_at(op, depth)).collect::<Result<_, _>>();
    Ok(Txn {
        compares: request.compare.into_iter().map(compare).collect::<Result<_, _>>()?,
        success: ops(request.success)?,
        failure: ops(request.failure)?,
    })
}

fn op_at(op: pb::RequestOp, depth: usize) -> Result<Op, BadTxn> {
    use pb::request_op::Request;
    Ok(match op.request {
        Some(Request::RequestRange(range)) => Op::Range(range_request(range)),
        Some(Request::RequestPut(put)) => Op::Put(put_request(put)),
        Some(Request::RequestDeleteRange(delete)) => Op::DeleteRange(delete_request(delete)),
        Some(Request::RequestTxn(txn)) => Op::Txn(txn_at(txn, depth + 1)?),
        None => Op::Empty,
    })
}

/// etcd compares with the zero value when the operand is missing or belongs to another target.
fn compare(compare: pb::Compare) -> Result<Compare, BadTxn> {
    use pb::compare::{CompareTarget as Target, TargetUnion as Union};
    let operand = compare.target_union;
    let number = |wanted: fn(&Union) -> Option<i64>| operand.as_ref().and_then(wanted).unwrap_or(0);
    let target = match Target::try_from(compare.target).map_err(|_| BadTxn::UnknownCompare)? {
        Target::Version => CompareTarget::Version(number(|u| match u {
            Union::Version(version) => Some(*version),
            _ => None,
        })),
        Target::Create => CompareTarget::CreateRevision(Revision(number(|u| match u {
            Union::CreateRevision(revision) => Some(*revision),
            _ => None,
        }))),
        Target::Mod => CompareTarget::ModRevision(Revision(number(|u| match u {
            Union::ModRevision(revision) => Some(*revision),
            _ => None,
        }))),
        Target::Lease => CompareTarget::Lease(LeaseId(number(|u| match u {
            Union::Lease(lease) => Some(*lease),
            _ => None,
        }))),
        Target::Value => CompareTarget::Value(match operand {
            Some(Union::Value(value)) => value,
            _ => Bytes::new(),
        }),
    };
    let result = match compare.result {
        0 => CompareResult::Equal,
        1 => CompareResult::Greater,
        2 => CompareResult::Less,
        3 => CompareResult::NotEqual,
        _ => return Err(BadTxn::UnknownCompare),
    };
    Ok(Compare { key: compare.key, range_end: compare.range_end, result, target })
}

/// Converts a key-value pair to its wire type.
pub fn key_value(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision.0,
        mod_revision: kv.mod_revision.0,
        version: kv.version,
        value: kv.value,
        lease: kv.lease.0,
    }
}

fn key_values(kvs: Vec<KeyValue>) -> Vec<mvccpb::KeyValue> {
    kvs.into_iter().map(key_value).collect()
}

/// The header of a response inside a transaction. It carries only the revision, which clients read from it.
fn inner_header(revision: Revision) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: revision.0, ..Default::default() })
}

/// Converts the result of a range to its wire type.
pub fn range_response(header: Option<pb::ResponseHeader>, result: RangeResult) -> pb::RangeResponse {
    pb::RangeResponse { header, kvs: key_values(result.kvs), more: result.more, count: result.count }
}

/// Converts the result of a put to its wire type.
pub fn put_response(header: Option<pb::ResponseHeader>, result: PutResult) -> pb::PutResponse {
    pb::PutResponse { header, prev_kv: result.prev_kv.map(key_value) }
}

/// Converts the result of a delete to its wire type.
pub fn delete_response(header: Option<pb::ResponseHeader>, result: DeleteResult) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse { header, deleted: result.deleted, prev_kvs: key_values(result.prev_kvs) }
}

/// Converts the result of a transaction to its wire type.
pub fn txn_response(header: Option<pb::ResponseHeader>, result: TxnResult) -> pb::TxnResponse {
    pb::TxnResponse {
        header,
        succeeded: result.succeeded,
        responses: result.responses.into_iter().map(op_response).collect(),
    }
}

fn op_response(op: OpOutcome) -> pb::ResponseOp {
    use pb::response_op::Response;
    let header = inner_header(op.revision);
    pb::ResponseOp {
        response: Some(match op.result {
            OpResult::Range(result) => Response::ResponseRange(range_response(header, result)),
            OpResult::Put(result) => Response::ResponsePut(put_response(header, result)),
            OpResult::DeleteRange(result) => Response::ResponseDeleteRange(delete_response(header, result)),
            // etcd leaves the header of a nested transaction empty, but present.
            OpResult::Txn(result) => Response::ResponseTxn(txn_response(header, result)),
        }),
    }
}

/// Converts a request to create a watch. The keys are copied, because they live as long as the watch and the buffer in
/// which they arrived may be much larger.
pub fn watch_create(create: &pb::WatchCreateRequest) -> Create {
    use pb::watch_create_request::FilterType;
    let skips = |filter: FilterType| create.filters.contains(&(filter as i32));
    Create {
        id: create.watch_id,
        key: Bytes::copy_from_slice(&create.key),
        range_end: Bytes::copy_from_slice(&create.range_end),
        start: Revision(create.start_revision),
        skip_puts: skips(FilterType::Noput),
        skip_deletes: skips(FilterType::Nodelete),
        prev_kv: create.prev_kv,
        progress_notify: create.progress_notify,
        fragment: create.fragment,
    }
}

/// Converts a response of the watch hub to its wire type.
pub fn watch_response(header: Option<pb::ResponseHeader>, response: Response) -> pb::WatchResponse {
    let mut wire = pb::WatchResponse { header, watch_id: response.id, ..Default::default() };
    match response.kind {
        ResponseKind::Created => wire.created = true,
        ResponseKind::Refused(refused) => {
            (wire.created, wire.canceled) = (true, true);
            wire.cancel_reason = refusal_reason(refused);
        }
        ResponseKind::Cancelled => wire.canceled = true,
        ResponseKind::Forbidden => {
            wire.canceled = true;
            wire.cancel_reason = errors::watch_forbidden(&Reject::PermissionDenied.into());
        }
        // No reason is set: clients recognize a compaction by `compact_revision`.
        ResponseKind::Compacted(floor) => (wire.canceled, wire.compact_revision) = (true, floor.0),
        ResponseKind::Events { events, .. } => wire.events = events.into_iter().map(event).collect(),
        ResponseKind::Progress => {}
    }
    wire
}

/// The response to a client that may not watch these keys.
pub fn watch_refused(header: Option<pb::ResponseHeader>, error: &Error) -> pb::WatchResponse {
    let cancel_reason = errors::watch_forbidden(error);
    pb::WatchResponse { header, watch_id: NO_WATCH, created: true, canceled: true, cancel_reason, ..Default::default() }
}

/// Converts an event to its wire type.
pub fn event(event: Event) -> mvccpb::Event {
    use mvccpb::event::EventType;
    let kind = match event.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    mvccpb::Event { r#type: kind as i32, kv: Some(key_value(event.kv)), prev_kv: event.prev_kv.map(key_value) }
}

/// The `cancel_reason` of a watch that was not created.
fn refusal_reason(refused: Refused) -> String {
    let exhausted = |what: String| {
        // etcd writes a status into the reason in this form.
        format!("rpc error: code = ResourceExhausted desc = etcdserver: too many requests: {what}")
    };
    match refused {
        Refused::NegativeStart => Reject::Compacted.to_string(),
        Refused::KeyTooLong => Reject::KeyTooLong.to_string(),
        Refused::DuplicateId => String::from("mvcc: duplicate watch ID provided on the WatchStream"),
        Refused::EmptyRange => String::from("mvcc: watcher range is empty"),
        Refused::TooManyOnStream => {
            exhausted(format!("a stream has at most {WATCHES_PER_STREAM_MAX} watches; open another stream"))
        }
        Refused::TooManyOnNode => {
            exhausted(format!("this member already has {WATCHES_MAX} watches; use another member"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nested(depth: usize) -> pb::TxnRequest {
        let mut txn = pb::TxnRequest::default();
        for _ in 0..depth {
            let op = pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(txn)) };
            txn = pb::TxnRequest { success: vec![op], ..Default::default() };
        }
        txn
    }

    #[test]
    fn nesting_is_bounded() {
        assert!(txn_request(nested(DEPTH_MAX)).is_ok());
        assert_eq!(txn_request(nested(DEPTH_MAX + 1)), Err(BadTxn::TooDeep));
    }

    #[test]
    fn a_compare_without_its_operand_compares_with_zero() {
        let wire = pb::Compare {
            target: pb::compare::CompareTarget::Mod as i32,
            target_union: Some(pb::compare::TargetUnion::Version(7)),
            ..Default::default()
        };
        assert_eq!(compare(wire).map(|compare| compare.target), Ok(CompareTarget::ModRevision(Revision(0))));
    }

    #[test]
    fn a_compare_of_an_unknown_kind_is_refused() {
        for wire in [pb::Compare { target: 5, ..Default::default() }, pb::Compare { result: 4, ..Default::default() }] {
            assert_eq!(compare(wire), Err(BadTxn::UnknownCompare));
        }
    }

    #[test]
    fn an_unknown_sort_is_kept_for_validation_to_refuse() {
        let wire = pb::RangeRequest { sort_order: 9, sort_target: -1, ..Default::default() };
        let request = range_request(wire);
        assert_eq!((request.sort_order, request.sort_target), (SortOrder::Unknown, SortTarget::Unknown));
    }
}
