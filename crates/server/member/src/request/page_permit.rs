//! The memory that a watch response holds for the previous values of a large delete.
//!
//! Invariant: the response is counted until it has been sent: first in the budget for responses, and then as overdue.
//! A watch stream is not reset if its client stops reading, so it must not keep memory for which other reads wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use api::etcdserverpb::WatchResponse;
use tokio::sync::oneshot;

use super::response_permit::UNIT_BYTES;
use crate::shared::fair_queue::Permit;

/// How long a page keeps its share of the budget. Reads that wait for the budget fail after twice this time.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);

/// Counts the memory of a page of history until its last clone is dropped.
#[derive(Clone)]
pub struct PagePermit {
    _release: Arc<oneshot::Sender<()>>,
}

/// The size of the pages that their clients have not received in time.
#[derive(Default)]
pub(super) struct OverduePages(Arc<AtomicUsize>);

impl PagePermit {
    /// The permit for the next response of a stream that `held` one for its last page. The last fragment takes it.
    pub fn for_response(held: &mut Option<Self>, response: &WatchResponse) -> Option<Self> {
        if response.fragment || response.events.is_empty() { held.clone() } else { held.take() }
    }

    pub(super) fn new(permit: Permit, overdue: &OverduePages) -> Self {
        let (release, mut released) = oneshot::channel();
        let overdue = Arc::clone(&overdue.0);
        tokio::spawn(async move {
            if tokio::time::timeout(OVERDUE_AFTER, &mut released).await.is_ok() {
                return;
            }
            let bytes = permit.units() * UNIT_BYTES;
            overdue.fetch_add(bytes, Ordering::Relaxed);
            drop(permit);
            released.await.expect_err("the sender is only dropped");
            overdue.fetch_sub(bytes, Ordering::Relaxed);
        });
        Self { _release: Arc::new(release) }
    }
}

impl OverduePages {
    pub(super) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}
