//! Fences as text, and the transaction that replaces them at a server without fences.
//!
//! Invariant: a write with a fence is never sent to a server that would ignore it.

use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, TxnRequest, TxnResponse};
use api::methods::UnaryRequest as _;
use bytes::Bytes;
use prost::Message as _;
use tonic::Status;

use super::encoded::decode;
use super::requests::{is_created_at, joined, op, owned};
use super::{Call, Feature, Session};

/// The environment variable in which a command inherits its fences.
pub const VARIABLE: &str = "SINEW_FENCE";
/// Separates the fences of a list. Unlike a comma, it is not found in the names of locks.
const SEPARATOR: u8 = b'\n';

/// Formats a fence as `KEY=TOKEN`.
pub fn text(key: &[u8], token: i64) -> Bytes {
    joined(key, format!("={token}"))
}

/// Parses `KEY=TOKEN`.
pub fn parse(text: &[u8]) -> Option<(Bytes, i64)> {
    let at = text.iter().rposition(|byte| *byte == b'=').filter(|at| *at > 0)?;
    Some((owned(&text[..at]), str::from_utf8(&text[at + 1..]).ok()?.parse().ok()?))
}

/// The list for the command of a new scope, which adds its fence to the inherited ones.
pub fn nested(inherited: &[Vec<u8>], key: &[u8], token: i64) -> Vec<u8> {
    [inherited, &[text(key, token).to_vec()]].concat().join(&SEPARATOR)
}

/// The fences of a list. A line that is no fence is the start of a key, and only the last item can be malformed.
pub fn split(list: &[u8]) -> Vec<&[u8]> {
    let mut fences = Vec::new();
    let mut start = 0;
    for (at, byte) in list.iter().enumerate() {
        if *byte == SEPARATOR && parse(&list[start..at]).is_some() {
            fences.push(&list[start..at]);
            start = at + 1;
        }
    }
    fences.extend(list.get(start..).filter(|rest| !rest.is_empty()));
    fences
}

/// Whether this is a write whose call has fences, but does not require the server to have them.
pub(super) fn needs_check(call: &Call, path: &str) -> bool {
    call.metadata.contains_key(Feature::Fences.key())
        && !call.features.contains(&Feature::Fences)
        && [PutRequest::PATH, DeleteRangeRequest::PATH, TxnRequest::PATH].contains(&path)
}

/// Like [`Call::send`], but a server without fences gets the equivalent transaction.
pub(super) async fn send(
    call: &Call,
    session: &Session,
    path: &'static str,
    message: Bytes,
    limit: Option<Duration>,
) -> Result<Bytes, Status> {
    if session.supports(Feature::Fences).await? {
        return call.send(session, path, message, limit).await;
    }
    let fences = of_call(call)?;
    let write = match path {
        PutRequest::PATH => Request::RequestPut(decode(message)?),
        DeleteRangeRequest::PATH => Request::RequestDeleteRange(decode(message)?),
        _ => Request::RequestTxn(decode(message)?),
    };
    let compare = fences.iter().map(|(key, token)| is_created_at(key.clone(), *token)).collect();
    let request = TxnRequest { compare, success: vec![op(write)], failure: Vec::new() };
    let response = call.send(session, TxnRequest::PATH, request.encode_to_vec().into(), limit).await?;
    let TxnResponse { header, succeeded, mut responses } = decode(response)?;
    if !succeeded {
        return Err(lost(&fences));
    }
    let encoded = match responses.pop().and_then(|response| response.response) {
        Some(Response::ResponsePut(put)) => PutResponse { header, ..put }.encode_to_vec(),
        Some(Response::ResponseDeleteRange(delete)) => DeleteRangeResponse { header, ..delete }.encode_to_vec(),
        Some(Response::ResponseTxn(txn)) => TxnResponse { header, ..txn }.encode_to_vec(),
        Some(Response::ResponseRange(_)) | None => return Err(Status::internal("the response lacks the write")),
    };
    Ok(encoded.into())
}

fn of_call(call: &Call) -> Result<Vec<(Bytes, i64)>, Status> {
    let values = call.metadata.get_all_bin(Feature::Fences.key());
    let fences: Option<_> = values.iter().map(|value| parse(&value.to_bytes().ok()?)).collect();
    fences.ok_or_else(|| Status::invalid_argument("malformed fence, expected KEY=TOKEN"))
}

/// The status with which Sinew refuses the same write.
fn lost(fences: &[(Bytes, i64)]) -> Status {
    let texts: Vec<_> = fences.iter().map(|(key, token)| text(key, *token).escape_ascii().to_string()).collect();
    let message = format!("sinew: fence does not hold, nothing was done: {}", texts.join(", "));
    let mut status = Status::failed_precondition(message);
    ErrorCode::FenceLost.attach(&mut status);
    status
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_keeps_keys_with_separators() {
        let keys: [&[u8]; 3] = [b"a=1,b/7f", b"two\nlines/7f", b"\xff=/7f"];
        let mut list = Vec::new();
        for key in keys {
            let inherited: Vec<_> = split(&list).into_iter().map(<[u8]>::to_vec).collect();
            list = nested(&inherited, key, 5);
        }
        let parsed: Vec<_> = split(&list).into_iter().map(parse).collect();
        assert_eq!(parsed, keys.map(|key| Some((owned(key), 5))));
        assert_eq!(split(b"a=1\nb"), [&b"a=1"[..], b"b"]);
        assert_eq!(["b", "=1", "a=", "a=x"].map(|text| parse(text.as_bytes())), [const { None }; 4]);
    }
}
