//! What the copier needs of its member beyond [`Member`].

use std::sync::Arc;
use std::time::Duration;

use base::{GroupId, NodeId};
use bytes::Bytes;
use mvcc::{Outcome, Reject, View};
use placement::Topology;

use crate::host::Member;
use crate::remote::HolderError;

/// The member that runs a copier, or serves its calls. It makes calls even while the cluster has one
/// partition, and passes those of other members to [`super::serve`], although its replica is not readable.
pub trait SplitHost: Member {
    /// This member.
    fn me(&self) -> NodeId;

    /// The newest topology that the member follows.
    fn topology(&self) -> Arc<Topology>;

    /// The groups that this member believes it leads, including group 0.
    fn led_groups(&self) -> Vec<GroupId>;

    /// The current state of the local replica of a group, even if it is sealed or otherwise not readable for clients.
    fn replica(&self, group: GroupId) -> Option<Box<dyn View>>;

    /// Checks this member's disk space for a step with these [`mvcc::Command::space_bytes`].
    ///
    /// # Errors
    /// [`Reject::NoSpace`].
    fn admit(&self, target: GroupId, space_bytes: u64) -> Result<(), Reject>;

    /// Sends one [`node::Request::Propose`] to the local node, and waits until the entry is applied here. The outcome
    /// is not for a client, and must not affect [`crate::consistency::Freshness`]. Requests reach the node in the
    /// order in which their futures are first polled.
    fn propose(&self, group: GroupId, payload: Bytes) -> impl Future<Output = Result<Outcome, HolderError>>;

    /// Like [`Member::run`], but ahead of the reads of clients. Returns `None` if the member is stopping.
    fn run_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static)
    -> impl Future<Output = Option<T>>;

    /// The most events in a page. Tests lower it, so that a small store takes several pages.
    fn page_events_max(&self) -> usize {
        PAGE_EVENTS_MAX
    }

    /// Counts copied bytes against the [budget](node::budget), and returns how long to pause unless `is_urgent`.
    fn charge(&self, _bytes: u64, _is_urgent: bool) -> Duration {
        Duration::ZERO
    }

    /// Reports progress, for logs and traces.
    fn report(&self, source: GroupId, attempt: u64, milestone: Milestone);
}

/// Clients wait while a page is applied, which takes some milliseconds at this size.
const PAGE_EVENTS_MAX: usize = 2048;

/// What a copier has just done. With several copiers, each reports only its own steps.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Milestone {
    /// The source holds its history.
    Begun,
    /// The targets have reported their cursors, so the copy starts or resumes.
    Receiving,
    /// The targets have applied some pages.
    Copied,
    /// The source is sealed.
    Sealed,
    /// All targets are open.
    Opened,
    /// Group 0 has applied the switch.
    Switched {
        /// The events that this copier has copied.
        events: u64,
        /// From its start until the seal.
        copy: Duration,
        /// From the proposal of the seal, or from when it found the source sealed, until the switch.
        pause: Duration,
    },
    /// Group 0 has applied the abort, with this reason.
    Aborted(String),
    /// The source serves clients again after an abort.
    Reopened,
    /// The source has given up its keys after the switch.
    Retired,
    /// A step failed with this error, and is retried.
    Retrying(String),
}
