//! The operations on keys. Reads expect that `fill` has written all of them, with values of the same size.

use etcd_client::{Compare, CompareOp, DeleteOptions, GetOptions, PutOptions, SortOrder, SortTarget, Txn, TxnOp};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::{Fallible, Session, Step, check, key};

/// Within etcd's default limits of 128 operations and 1.5 MiB.
const FILL_PUTS_MAX: usize = 100;
const FILL_BYTES_MAX: usize = 1_000_000;
const FILLS_IN_FLIGHT: usize = 4;

pub(crate) async fn revision(session: &Session) -> Fallible<i64> {
    Ok(session.kv(0).get(key(0), None).await?.header().ok_or("a response has no header")?.revision())
}

/// Writes all keys in ascending order.
pub(crate) async fn fill(session: &Session, step: &Step) -> Fallible {
    let numbers: Vec<usize> = (0..step.keys).collect();
    let write = async |chunk: &[usize]| {
        let puts: Vec<_> = chunk.iter().map(|number| TxnOp::put(key(*number), step.value(), None)).collect();
        check(session.kv(0).txn(Txn::new().and_then(puts)).await?.succeeded(), "a commit")
    };
    let chunks = numbers.chunks(FILL_PUTS_MAX.min(FILL_BYTES_MAX / step.value_bytes()));
    stream::iter(chunks).map(Ok).try_for_each_concurrent(FILLS_IN_FLIGHT, write).await
}

/// With `leased`, uses the leases in turn. With `prev`, returns the previous value.
pub(crate) async fn put(session: &Session, step: &Step, nth: usize) -> Fallible {
    let mut options = put_options(session, step, nth);
    if step.has("prev") {
        options = options.with_prev_key();
    }
    let response = session.kv(nth).put(step.key(nth), step.value(), Some(options)).await?;
    check(response.header().is_some_and(|header| header.revision() > session.marked), "a new revision")?;
    check(response.prev_key().is_some() == step.has("prev"), "the previous value exactly on request")
}

/// Reads `span` keys, or the first `limit`, or with `pages` all in pages of that size. `old` reads at the mark.
pub(crate) async fn get(session: &Session, step: &Step, nth: usize) -> Fallible {
    let span = step.number("span", 1);
    let limit = step.number("limit", 0);
    let mut first = step.position(nth);
    let end = first + span;
    let mut options = GetOptions::new().with_limit(limit as i64);
    for name in step.parameters.keys() {
        options = match name.as_str() {
            "span" => options.with_range(key(end)),
            "old" => options.with_revision(session.marked),
            "serializable" => options.with_serializable(),
            "keys-only" => options.with_keys_only(),
            "count-only" => options.with_count_only(),
            "descending" => options.with_sort(SortTarget::Key, SortOrder::Descend),
            _ => options,
        };
    }
    let value_bytes = if step.has("keys-only") { 0 } else { step.value_bytes() };
    loop {
        let response = session.kv(nth).get(key(first), Some(options.clone())).await?;
        let pairs = response.kvs();
        check(response.count() as usize == end - first, "the count of the range")?;
        if step.has("count-only") {
            return check(pairs.is_empty(), "only a count");
        }
        check(pairs.len() == step.number("limit", span).min(end - first), "all keys up to the limit")?;
        check(pairs[0].key_str()? == key(if step.has("descending") { end - 1 } else { first }), "another first key")?;
        check(pairs.iter().all(|pair| pair.value().len() == value_bytes), "values of another size")?;
        check(!step.has("old") || pairs.iter().all(|pair| pair.mod_revision() <= session.marked), "old versions")?;
        first += pairs.len();
        if !step.has("pages") || first == end {
            return Ok(());
        }
        options = options.with_revision(response.header().ok_or("a response has no header")?.revision());
    }
}

/// Deletes a key, or `span` adjacent ones. With `prev`, returns their values.
pub(crate) async fn delete(session: &Session, step: &Step, nth: usize) -> Fallible {
    let span = step.number("span", 1);
    let first = nth * (step.keys / step.number("count", 1));
    let mut options = DeleteOptions::new();
    if step.has("span") {
        options = options.with_range(key(first + span));
    }
    if step.has("prev") {
        options = options.with_prev_key();
    }
    let response = session.kv(nth).delete(key(first), Some(options)).await?;
    check(response.deleted() as usize == span, "the deletion of all keys")?;
    check(response.prev_kvs().len() == if step.has("prev") { span } else { 0 }, "previous values exactly on request")
}

/// Puts `width` scattered keys, or with `deletes` or `gets` does that to them.
pub(crate) async fn txn(session: &Session, step: &Step, nth: usize) -> Fallible {
    let width = step.number("width", 2);
    let operation = |at| {
        let key = step.key(nth * width + at);
        if step.has("deletes") {
            TxnOp::delete(key, None)
        } else if step.has("gets") {
            TxnOp::get(key, None)
        } else {
            TxnOp::put(key, step.value(), Some(put_options(session, step, nth)))
        }
    };
    let response = session.kv(nth).txn(Txn::new().and_then((0..width).map(operation).collect::<Vec<_>>())).await?;
    let is_right = |response: &&_| match response {
        etcd_client::TxnOpResponse::Delete(deleted) => deleted.deleted() == 1,
        etcd_client::TxnOpResponse::Get(read) => read.kvs().len() == 1,
        _ => true,
    };
    check(response.op_responses().iter().filter(is_right).count() == width, "an effect on each key")
}

/// Reads a key, and if that is unchanged, puts it and `width - 1` others. No other client writes it meanwhile.
pub(crate) async fn compare_and_swap(session: &Session, step: &Step, nth: usize) -> Fallible {
    let read = session.kv(nth).get(step.key(nth), None).await?;
    let revision = read.kvs().first().ok_or("a key is missing")?.mod_revision();
    let puts = (0..step.number("width", 1)).map(|at| TxnOp::put(step.key(nth + at), step.value(), None));
    let txn = Txn::new()
        .when([Compare::mod_revision(step.key(nth), CompareOp::Equal, revision)])
        .and_then(puts.collect::<Vec<_>>())
        .or_else([TxnOp::get(step.key(nth), None)]);
    check(session.kv(nth).txn(txn).await?.succeeded(), "a successful comparison")
}

fn put_options(session: &Session, step: &Step, nth: usize) -> PutOptions {
    PutOptions::new().with_lease(if step.has("leased") { session.lease(nth) } else { 0 })
}
