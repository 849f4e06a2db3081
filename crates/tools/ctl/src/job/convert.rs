//! Conversions between `mvcc` transactions and the messages of the etcd API.

use api::etcdserverpb as pb;
use base::{LeaseId, Revision};
use mvcc::{
    Compare, CompareResult, CompareTarget, DeleteResult, KeyValue, Op, OpOutcome, OpResult, PutResult, RangeRequest,
    RangeResult, SortOrder, Txn, TxnResult,
};

/// Converts a transaction to a request.
pub(super) fn request(txn: &Txn) -> pb::TxnRequest {
    pb::TxnRequest {
        compare: txn.compares.iter().map(compare).collect(),
        success: txn.success.iter().map(operation).collect(),
        failure: txn.failure.iter().map(operation).collect(),
    }
}

fn compare(compare: &Compare) -> pb::Compare {
    use pb::compare::{CompareResult as Relation, CompareTarget as Target, TargetUnion as Union};
    let (target, union) = match &compare.target {
        CompareTarget::Version(version) => (Target::Version, Union::Version(*version)),
        CompareTarget::CreateRevision(revision) => (Target::Create, Union::CreateRevision(revision.0)),
        CompareTarget::ModRevision(revision) => (Target::Mod, Union::ModRevision(revision.0)),
        CompareTarget::Value(value) => (Target::Value, Union::Value(value.clone())),
        CompareTarget::Lease(lease) => (Target::Lease, Union::Lease(lease.0)),
    };
    let result = match compare.result {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };
    pb::Compare {
        result: result.into(),
        target: target.into(),
        key: compare.key.clone(),
        range_end: compare.range_end.clone(),
        target_union: Some(union),
    }
}

fn operation(op: &Op) -> pb::RequestOp {
    use pb::request_op::Request;
    let request = match op {
        Op::Range(read) => Request::RequestRange(range(read)),
        Op::Put(put) => Request::RequestPut(pb::PutRequest {
            key: put.key.clone(),
            value: put.value.clone(),
            lease: put.lease.0,
            prev_kv: put.prev_kv,
            ignore_value: put.ignore_value,
            ignore_lease: put.ignore_lease,
        }),
        Op::DeleteRange(delete) => Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: delete.key.clone(),
            range_end: delete.range_end.clone(),
            prev_kv: delete.prev_kv,
        }),
        Op::Txn(txn) => Request::RequestTxn(request(txn)),
        Op::Record(_) | Op::Empty => return pb::RequestOp { request: None },
    };
    pb::RequestOp { request: Some(request) }
}

fn range(range: &RangeRequest) -> pb::RangeRequest {
    assert!(range.sort_order == SortOrder::None, "jobs do not request sorted ranges");
    pb::RangeRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        limit: range.limit,
        revision: range.revision.0,
        serializable: range.serializable,
        keys_only: range.keys_only,
        count_only: range.count_only,
        ..Default::default()
    }
}

/// Converts the response to a transaction.
pub(super) fn result(response: pb::TxnResponse) -> TxnResult {
    TxnResult { succeeded: response.succeeded, responses: response.responses.into_iter().map(outcome).collect() }
}

fn outcome(op: pb::ResponseOp) -> OpOutcome {
    use pb::response_op::Response;
    let result = match op.response {
        Some(Response::ResponseRange(range)) => OpResult::Range(RangeResult {
            kvs: range.kvs.into_iter().map(pair).collect(),
            more: range.more,
            count: range.count,
        }),
        Some(Response::ResponseDeleteRange(delete)) => {
            OpResult::DeleteRange(DeleteResult { deleted: delete.deleted, prev_kvs: Vec::new() })
        }
        Some(Response::ResponseTxn(txn)) => OpResult::Txn(result(txn)),
        Some(Response::ResponsePut(_)) | None => OpResult::Put(PutResult::default()),
    };
    OpOutcome { revision: Revision(0), result }
}

pub(super) fn pair(kv: api::mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        create_revision: Revision(kv.create_revision),
        mod_revision: Revision(kv.mod_revision),
        version: kv.version,
        lease: LeaseId(kv.lease),
        value: kv.value,
    }
}

/// Converts the conditions and operations of a task's changes to messages.
pub(super) fn parts(changes: &jobs::Changes) -> (Vec<pb::Compare>, Vec<pb::RequestOp>) {
    (changes.conditions.iter().map(compare).collect(), changes.ops.iter().map(operation).collect())
}

/// Converts operations that were parsed from the syntax of `sinew txn` to a task's changes.
pub(super) fn changes(request: pb::TxnRequest) -> Result<jobs::Changes, String> {
    let ops = request.success.into_iter().map(|op| match op.request {
        Some(pb::request_op::Request::RequestPut(put)) => Ok(Op::Put(mvcc::Put {
            key: put.key,
            value: put.value,
            lease: LeaseId(put.lease),
            prev_kv: false,
            ignore_value: put.ignore_value,
            ignore_lease: put.ignore_lease,
        })),
        Some(pb::request_op::Request::RequestDeleteRange(delete)) => {
            Ok(Op::DeleteRange(mvcc::DeleteRange { key: delete.key, range_end: delete.range_end, prev_kv: false }))
        }
        _ => Err("the changes of a task may contain only put and del".to_owned()),
    });
    Ok(jobs::Changes { conditions: Vec::new(), ops: ops.collect::<Result<_, _>>()? })
}
