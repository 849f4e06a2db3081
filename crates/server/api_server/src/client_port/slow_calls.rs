//! Logs one line for each slow request: its method and keys, its client, and where the time was spent. The
//! [`Recorder`] keeps the last lines for the console.
//!
//! Invariant: a line names keys and sizes, never values.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb as pb;
use bytes::Bytes;
use http::Response;
use member::metrics::Metrics;
use member::metrics::calls::{self, Call};
use member::request::{AccessKind, KeyAccess, accesses_of};
use member::shared::call_timing::{CallTiming, Stage};
use member::shared::clients::Connection;
use member::shared::requester::Requester;
use member::state::MemberState;
use member::{clock, convert};
use mvcc::Command;
use prost::Message as _;
use tonic::Code;
use tracing::warn;

use crate::client_port::body::ResponseBody;
use crate::client_port::counted;
use crate::recorder::{Recorder, SlowCall};

/// The maximum number of keys in a line, and the maximum length of each.
const KEYS_MAX: usize = 3;
const KEY_BYTES_MAX: usize = 128;

/// The settings and counters of the log of slow calls.
pub(crate) struct SlowLog {
    threshold: Duration,
    metrics: Arc<Metrics>,
    recorder: Arc<Recorder>,
}

impl SlowLog {
    pub(crate) fn new(state: &MemberState, recorder: &Arc<Recorder>) -> Self {
        Self {
            threshold: state.config.slow_request,
            metrics: Arc::clone(&state.metrics),
            recorder: Arc::clone(recorder),
        }
    }
}

/// A call that is expected to be fast. It is dropped when the response has been sent or the client has cancelled.
pub struct TimedCall {
    log: Arc<SlowLog>,
    address: SocketAddr,
    requester: Requester,
    pub(crate) timing: Arc<CallTiming>,
    method: (&'static str, &'static str),
    /// The status code of the response; `None` until there is one.
    code: Option<Code>,
    response_bytes: u64,
}

impl TimedCall {
    /// Starts timing a call; `None` if the call is not expected to be quick.
    pub(crate) fn begin(
        log: &Arc<SlowLog>,
        connection: &Connection,
        requester: &Requester,
        call: &Call,
    ) -> Option<Self> {
        call.should_be_quick().then(|| Self {
            log: Arc::clone(log),
            address: connection.address,
            requester: requester.clone(),
            timing: CallTiming::new(call.begun()),
            method: call.method(),
            code: None,
            response_bytes: 0,
        })
    }

    /// Records the code and size of the response.
    pub(crate) fn on_response(&mut self, response: &Response<ResponseBody>) {
        self.timing.passed(Stage::Reading);
        self.code = Some(counted::code_of(response.headers()).unwrap_or(Code::Ok));
        if let ResponseBody::Unary(body) = response.body() {
            self.response_bytes = body.message_bytes();
        }
    }

    fn log_line(&self, left_out: u64) {
        let (service, name) = self.method;
        let ms = |stage| self.timing.spent_ms(stage);
        let request = self.timing.request();
        let stages =
            [Stage::Receiving, Stage::Queueing, Stage::Deciding, Stage::Applying, Stage::Reading, Stage::Sending];
        let call = SlowCall {
            unix_ms: clock::unix_ms(),
            method: format!("{}/{name}", service.rsplit('.').next().unwrap_or(service)),
            keys: request.map_or_default(|message| named_keys(name, message)),
            user: self.requester.account().and_then(|account| account.user.as_deref()).unwrap_or_default().to_owned(),
            address: self.address.to_string(),
            code: calls::word(self.code.unwrap_or(Code::Cancelled)).to_owned(),
            took_ms: u64::try_from(self.timing.begun.elapsed().as_millis()).unwrap_or(u64::MAX),
            stages_ms: stages.map(ms).into(),
            response_bytes: self.response_bytes,
            omitted: left_out,
        };
        warn!(
            method = %format_args!("{service}/{name}"),
            keys = call.keys,
            client = %self.address,
            code = call.code,
            took_ms = call.took_ms,
            receive_ms = ms(Stage::Receiving),
            queue_ms = ms(Stage::Queueing),
            log_ms = ms(Stage::Deciding),
            apply_ms = ms(Stage::Applying),
            read_ms = ms(Stage::Reading),
            send_ms = ms(Stage::Sending),
            request_bytes = request.map_or(0, Bytes::len),
            answer_bytes = self.response_bytes,
            left_out,
            "slow request"
        );
        self.log.recorder.record_slow_call(call);
    }
}

impl Drop for TimedCall {
    fn drop(&mut self) {
        if self.timing.begun.elapsed() < self.log.threshold {
            return;
        }
        self.timing.passed(if self.code.is_some() { Stage::Sending } else { Stage::Reading });
        let metrics = &self.log.metrics;
        metrics.slow_calls.add(1);
        if let Some(left_out) = metrics.slow_call_lines.take(Instant::now()) {
            self.log_line(left_out);
        }
    }
}

/// The keys in a request, decoded again from its message.
fn named_keys(method: &str, message: &Bytes) -> String {
    let mut named = Vec::new();
    let mut name = |access: KeyAccess<'_>| named.push((access.key.clone(), access.range_end.clone()));
    let message = message.clone();
    match method {
        "Range" => {
            let range = pb::RangeRequest::decode(message).unwrap_or_default();
            name(KeyAccess { kind: AccessKind::Read, key: &range.key, range_end: &range.range_end });
        }
        "Put" => {
            let put = pb::PutRequest::decode(message).unwrap_or_default();
            accesses_of(&Command::Put(convert::put_request(put)), &mut name);
        }
        "DeleteRange" => {
            let delete = pb::DeleteRangeRequest::decode(message).unwrap_or_default();
            accesses_of(&Command::DeleteRange(convert::delete_request(delete)), &mut name);
        }
        "Txn" | "Commit" => {
            let request = match method {
                "Txn" => pb::TxnRequest::decode(message).ok(),
                _ => api::sinew::v1::CommitRequest::decode(message).unwrap_or_default().txn,
            };
            if let Ok(txn) = convert::txn_request(request.unwrap_or_default()) {
                accesses_of(&Command::Txn(txn), &mut name);
            }
        }
        _ => {}
    }
    let mut text = String::new();
    for (key, range_end) in named.iter().take(KEYS_MAX) {
        let space = if text.is_empty() { "" } else { " " };
        write!(text, "{space}{}", display_key(key)).expect("writing to a String cannot fail");
        if !range_end.is_empty() {
            write!(text, "..{}", display_key(range_end)).expect("writing to a String cannot fail");
        }
    }
    if let Some(more) = named.len().checked_sub(KEYS_MAX).filter(|more| *more > 0) {
        write!(text, " and {more} more").expect("writing to a String cannot fail");
    }
    text
}

/// A key, truncated and escaped for the log.
fn display_key(key: &Bytes) -> String {
    let cut = if key.len() > KEY_BYTES_MAX { "..." } else { "" };
    format!("{}{cut}", key[..key.len().min(KEY_BYTES_MAX)].escape_ascii())
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::request_op::Request as Op;

    use super::*;

    #[test]
    fn a_line_names_keys_and_no_values() {
        let put =
            |key: &str| pb::PutRequest { key: key.to_owned().into(), value: "secret".into(), ..Default::default() };
        let op = |key: &str| pb::RequestOp { request: Some(Op::RequestPut(put(key))) };
        let txn = |count: usize| pb::TxnRequest { success: vec![op("a b\n"); count], ..Default::default() };
        let range = pb::RangeRequest { key: "a/".into(), range_end: "a0".into(), ..Default::default() };
        let long = "x".repeat(1000);
        for (method, message, expected) in [
            ("Put", put("k").encode_to_vec(), String::from("k")),
            ("Put", put(&long).encode_to_vec(), format!("{}...", &long[..KEY_BYTES_MAX])),
            ("Range", range.encode_to_vec(), String::from("a/..a0")),
            ("Txn", txn(2).encode_to_vec(), String::from(r"a b\n a b\n")),
            ("Txn", txn(5).encode_to_vec(), String::from(r"a b\n a b\n a b\n and 2 more")),
            ("LeaseGrant", vec![8, 1], String::new()),
        ] {
            assert_eq!(named_keys(method, &message.into()), expected, "{method}");
        }
    }
}
