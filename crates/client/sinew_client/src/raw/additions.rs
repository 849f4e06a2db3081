//! The operation that adds a task to a queue, and the IDs of tasks (decision 0066).
//!
//! Invariant: an addition has both a value and `ignore_value`, so a server without queues rejects its whole request.

use std::time::{SystemTime, UNIX_EPOCH};

use api::etcdserverpb::PutRequest;
use api::sinew::v1::TaskAddition;
use api::sinew::v1::task_addition::Action;
use parking_lot::Mutex;
use prost::Message as _;

use super::requests::random;

/// The explanation of `ServerError::ValueProvided` for an addition, and of a missing `Queues` service.
pub const UNSUPPORTED: &str = "queues need Sinew 0.6 or later on every member, and 0.7 for listings and schedules: this server is etcd or an older release";

/// The time in the last generated ID.
static LAST_NS: Mutex<u64> = Mutex::new(0);

/// The put that adds, replaces or cancels a task. It must be directly in the success branch of a transaction.
pub fn put(addition: &TaskAddition) -> PutRequest {
    // A member of 0.6 refuses the other key, whereas it would ignore these fields.
    let kind = if addition.key.is_empty() && addition.action() == Action::Add { "add" } else { "change" };
    PutRequest {
        key: format!("sinew-jobs/{}:0/{kind}/{}", addition.queue, addition.id).into(),
        value: addition.encode_to_vec().into(),
        ignore_value: true,
        ..Default::default()
    }
}

/// A unique ID that sorts after all earlier ones of this process, because tasks that are due together start by ID.
pub fn new_id() -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now_ns = u64::try_from(now.as_nanos()).unwrap_or_default();
    let mut last_ns = LAST_NS.lock();
    *last_ns = now_ns.max(last_ns.saturating_add(1));
    format!("{:016x}{:016x}", *last_ns, random())
}

pub(crate) fn is_addition(put: &PutRequest) -> bool {
    put.ignore_value && !put.value.is_empty()
}
