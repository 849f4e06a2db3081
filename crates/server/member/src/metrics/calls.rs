//! Counts gRPC calls by method and status code, under the names that etcd's dashboards use (`grpc_server_*`).
//!
//! Invariant: each call that starts is counted as handled exactly once, with the code that the client received, or as
//! canceled if the client disconnected first. Each client thread has its own counters, so counting never contends;
//! `/metrics` sums them.

pub mod kv;

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Instant;

use api::methods::{Declaration, Kind, Method};
use parking_lot::Mutex;
use tonic::Code;

use crate::metrics::{Counter, Histogram, header};

/// The codes of gRPC, by number, as the metric names them.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
/// Values of the label `client_api_version`. The list is fixed, so that clients cannot create series without bound. The
/// first is for clients that send no version, and the last for all versions that are not listed.
const CLIENT_VERSIONS: [&str; 7] = ["unknown", "3.3", "3.4", "3.5", "3.6", "3.7", "other"];

#[derive(Debug, Default)]
struct MethodCalls {
    started: Counter,
    received: Counter,
    sent: Counter,
    handled: [Counter; CODES.len()],
    took: Histogram,
}

/// The counters of one client thread.
#[derive(Debug)]
pub struct Calls {
    methods: Box<[MethodCalls]>,
    /// Unary and streaming calls, for each of [`CLIENT_VERSIONS`].
    by_version: [[Counter; 2]; CLIENT_VERSIONS.len()],
    received_bytes: Counter,
    sent_bytes: Counter,
}

impl Calls {
    /// Counts the start of a call. Returns `None` for an unknown method.
    pub fn start(self: &Arc<Self>, path: &str, client_version: Option<&http::HeaderValue>) -> Option<Call> {
        let method = Method::find(path)?;
        let call = Call { calls: Arc::clone(self), method, code: Code::Cancelled, begun: Instant::now() };
        call.counters().started.add(1);
        let version = client_version.map_or(0, |version| {
            CLIENT_VERSIONS.iter().position(|known| version == known).unwrap_or(CLIENT_VERSIONS.len() - 1)
        });
        self.by_version[version][usize::from(!call.is_unary())].add(1);
        if !receives_many(method) {
            call.counters().received.add(1);
        }
        Some(call)
    }
}

/// The counters of all client threads.
#[derive(Debug, Default)]
pub struct AllCalls(Mutex<Vec<Arc<Calls>>>);

impl AllCalls {
    /// Counters for one more thread.
    pub fn for_thread(&self) -> Arc<Calls> {
        let calls = Arc::new(Calls {
            methods: Method::ALL.iter().map(|_| MethodCalls::default()).collect(),
            by_version: Default::default(),
            received_bytes: Counter::default(),
            sent_bytes: Counter::default(),
        });
        self.0.lock().push(Arc::clone(&calls));
        calls
    }

    /// Writes the sums, as etcd does: every method from the start, outcomes once they have occurred.
    pub fn write(&self, out: &mut String) {
        let threads = self.0.lock();
        let mut family = |name: &str, help: &str, counter: &dyn Fn(&MethodCalls) -> &Counter| {
            header(out, name, "counter", help);
            for (at, method) in Method::ALL.iter().enumerate() {
                let sum: u64 = threads.iter().map(|calls| counter(&calls.methods[at]).get()).sum();
                let labels = labels(*method);
                writeln!(out, "{name}{{{labels}}} {sum}").expect("writing to a String cannot fail");
            }
        };
        family("grpc_server_started_total", "RPCs started on the server.", &|calls| &calls.started);
        family("grpc_server_msg_received_total", "RPC messages received on the server.", &|calls| &calls.received);
        family("grpc_server_msg_sent_total", "gRPC messages sent by the server.", &|calls| &calls.sent);
        let name = "grpc_server_handled_total";
        header(out, name, "counter", "RPCs completed on the server, regardless of success or failure.");
        for (at, method) in Method::ALL.iter().enumerate() {
            for (code, word) in CODES.iter().enumerate() {
                let sum: u64 = threads.iter().map(|calls| calls.methods[at].handled[code].get()).sum();
                if sum > 0 || code == 0 {
                    let labels = labels(*method);
                    writeln!(out, "{name}{{grpc_code=\"{word}\",{labels}}} {sum}")
                        .expect("writing to a String cannot fail");
                }
            }
        }
        let name = "grpc_server_handling_seconds";
        header(out, name, "histogram", "Time from the request to the end of the response, by method.");
        for (at, method) in Method::ALL.iter().enumerate() {
            let took: Vec<&Histogram> = threads.iter().map(|calls| &calls.methods[at].took).collect();
            // Methods that were never called are left out, since each takes twenty lines.
            if took.iter().any(|took| !took.is_empty()) {
                Histogram::write_sum(&took, out, name, &labels(*method));
            }
        }
        let name = "etcd_server_client_requests_total";
        header(out, name, "counter", "Client requests, by the API version of the client.");
        for (at, version) in CLIENT_VERSIONS.iter().enumerate() {
            for (kind, word) in ["unary", "stream"].iter().enumerate() {
                let sum: u64 = threads.iter().map(|calls| calls.by_version[at][kind].get()).sum();
                writeln!(out, "{name}{{client_api_version=\"{version}\",type=\"{word}\"}} {sum}")
                    .expect("writing to a String cannot fail");
            }
        }
        let mut total = |name: &str, help: &str, counter: &dyn Fn(&Calls) -> &Counter| {
            let sum: u64 = threads.iter().map(|calls| counter(calls).get()).sum();
            header(out, name, "counter", help);
            writeln!(out, "{name} {sum}").expect("writing to a String cannot fail");
        };
        let help = "Bytes of messages received from gRPC clients.";
        total("etcd_network_client_grpc_received_bytes_total", help, &|calls| &calls.received_bytes);
        let help = "Bytes of messages sent to gRPC clients.";
        total("etcd_network_client_grpc_sent_bytes_total", help, &|calls| &calls.sent_bytes);
    }
}

/// The name of a code, as the metric has it.
pub fn word(code: Code) -> &'static str {
    CODES[code as usize]
}

fn labels(method: Method) -> String {
    let Declaration { service, name, kind, .. } = method.declaration();
    let kind = match kind {
        Kind::Unary => "unary",
        Kind::ClientStream => "client_stream",
        Kind::ServerStream => "server_stream",
        Kind::BidiStream => "bidi_stream",
    };
    format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
}

/// Whether clients send more than one message.
fn receives_many(method: Method) -> bool {
    matches!(method.declaration().kind, Kind::ClientStream | Kind::BidiStream)
}

/// A call in progress. It counts as handled when it is dropped.
#[derive(Debug)]
pub struct Call {
    calls: Arc<Calls>,
    method: Method,
    /// What the client received; canceled until it receives something.
    code: Code,
    begun: Instant,
}

impl Call {
    fn counters(&self) -> &MethodCalls {
        &self.calls.methods[self.method as usize]
    }

    /// Whether the call has one request and one response.
    pub fn is_unary(&self) -> bool {
        self.method.declaration().kind == Kind::Unary
    }

    /// Whether the call is reported if it is slow.
    pub fn should_be_quick(&self) -> bool {
        self.is_unary() && !self.method.is_long_running()
    }

    /// Service and name.
    pub fn method(&self) -> (&'static str, &'static str) {
        let Declaration { service, name, .. } = *self.method.declaration();
        (service, name)
    }

    /// When the call began.
    pub fn begun(&self) -> Instant {
        self.begun
    }

    /// Counts messages that the client sends on this call.
    pub fn incoming(&self) -> Incoming {
        Incoming { calls: Arc::clone(&self.calls), method: self.method }
    }

    /// Counts messages that were sent to the client, and their bytes.
    pub fn sent(&self, messages: u64, bytes: u64) {
        self.counters().sent.add(messages);
        self.calls.sent_bytes.add(bytes);
    }

    /// The client receives this code.
    pub fn ends_with(&mut self, code: Code) {
        self.code = code;
    }
}

/// Counts what a client sends on one call.
#[derive(Debug)]
pub struct Incoming {
    calls: Arc<Calls>,
    method: Method,
}

impl Incoming {
    /// Counts messages that have begun, and bytes of messages that have arrived.
    pub fn add(&self, messages: u64, bytes: u64) {
        self.calls.received_bytes.add(bytes);
        // The only message of other calls was counted when they started.
        if receives_many(self.method) {
            self.calls.methods[self.method as usize].received.add(messages);
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.counters().handled[self.code as usize].add(1);
        self.counters().took.observe(self.begun.elapsed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_that_is_served_is_known() {
        let (all, mut text) = (AllCalls::default(), String::new());
        let calls = all.for_thread();
        for (count, method) in Method::ALL.iter().enumerate() {
            (0..count).for_each(|_| drop(calls.start(method.declaration().path, None).expect("a known method")));
        }
        all.write(&mut text);
        for (count, &method) in Method::ALL.iter().enumerate() {
            assert!(text.contains(&format!("grpc_server_started_total{{{}}} {count}\n", labels(method))), "{method:?}");
        }
        assert!(text.contains(r#"{grpc_method="Submit",grpc_service="sinew.v1.Jobs",grpc_type="client_stream"}"#));
    }
}
