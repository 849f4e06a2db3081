//! The permissions of one client's watch stream: admits each new watch, and cancels those that lose their permission.
//!
//! Invariant: the stream takes a response from its hub only under the same lock of the status as it calls
//! [`WatchAdmission::cancel_forbidden`]. So a watch receives no change that followed the loss of its permission.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use member::errors::Error;
use member::watch::LocalHub;
use mvcc::{Need, Right, Span};
use watch_hub::StreamId;

use crate::admission::{self, Admission, Sender, Verdict};
use crate::copy::LocalCopy;
use crate::permissions::Reader;
use crate::state::{EdgeState, Status};

/// What becomes of a new watch within the prefix.
pub(crate) enum Admitted {
    /// The copy whose permissions have admitted it may serve it, if there is one yet.
    Local(Option<Arc<LocalCopy>>),
    Forwarded,
    Denied,
}

/// The state of one stream.
#[derive(Default)]
pub(crate) struct WatchAdmission {
    /// The admission of the watch that is being created.
    current: Option<Admission>,
    /// Completes when that watch has its verdict.
    settling: Option<BoxFuture<'static, Result<Admission, Error>>>,
    /// The client, once a watch has needed its permissions. It outlives the client's token.
    reader: Option<Reader>,
    /// The generation of the permissions that the watches were last checked against.
    checked: Option<u64>,
}

impl WatchAdmission {
    /// Polls for the verdict on a watch. Later polls concern the same watch, until [`Self::finish`] is called.
    pub(crate) fn poll_admit(
        &mut self,
        edge: &Arc<EdgeState>,
        sender: &Sender,
        span: Span,
        task: &mut Context<'_>,
    ) -> Poll<Result<Admitted, Error>> {
        let needs = [Need::Keys(Right::Read, span)];
        loop {
            if let Some(settling) = &mut self.settling {
                let settled = ready!(settling.poll_unpin(task));
                self.settling = None;
                self.current = Some(settled?);
            }
            let admission = self.current.get_or_insert_with(Admission::begin);
            let status = edge.status.borrow();
            match admission.step(edge, &status, sender, &needs) {
                Verdict::Allow(reader) => {
                    self.reader = reader;
                    return Poll::Ready(Ok(Admitted::Local(status.copy.clone())));
                }
                Verdict::Deny => return Poll::Ready(Ok(Admitted::Denied)),
                Verdict::Forward => return Poll::Ready(Ok(Admitted::Forwarded)),
                Verdict::Unknown => return Poll::Ready(Err(admission::unknown(&status.permissions))),
                Verdict::Pending => {
                    let admission = *admission;
                    let edge = Arc::clone(edge);
                    let sender = sender.clone();
                    let needs = needs.clone();
                    self.settling = Some(Box::pin(async move { admission.settle(&edge, &sender, &needs).await }));
                }
            }
        }
    }

    /// Records that the request has been handled.
    pub(crate) fn finish(&mut self) {
        self.current = None;
        self.settling = None;
    }

    /// Cancels the local watches whose keys the client may no longer read.
    ///
    /// # Errors
    /// The edge no longer knows the client's permissions, so the stream must end.
    pub(crate) fn cancel_forbidden(
        &mut self,
        status: &Status,
        sender: &Sender,
        hub: &LocalHub,
        stream: StreamId,
    ) -> Result<(), Error> {
        let generation = status.permissions.generation;
        if self.checked.replace(generation) != Some(generation) {
            let retained = sender.retained(status, self.reader.as_ref())?;
            hub.forbid(stream, &|span| retained.covers(span), &hub.state()?);
        }
        Ok(())
    }
}
