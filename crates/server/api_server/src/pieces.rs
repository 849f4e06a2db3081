//! Cuts a large response into pieces, so that the memory of each is freed when it has been sent.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use member::request::{ResponsePermit, UNIT_BYTES};

/// A response is reset if it has not advanced for this long, and another connection waits for its memory.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Cutting more than this would delay the other clients of the thread.
const INLINE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The unsent part of a response, or of one chunk of a stream.
#[derive(Default)]
pub(crate) struct Pieces(VecDeque<Bytes>);

impl Pieces {
    /// Copies `whole`. Slices of it would keep all of it in memory.
    pub(crate) async fn cut(whole: Bytes) -> Self {
        let is_large = whole.len() > INLINE_BYTES_MAX;
        let cut = move || Self(whole.chunks(UNIT_BYTES).map(Bytes::copy_from_slice).collect());
        if !is_large {
            return cut();
        }
        match tokio::task::spawn_blocking(cut).await {
            Ok(pieces) => pieces,
            // The thread is stopping, and drops the call.
            Err(_) => std::future::pending().await,
        }
    }

    /// Takes the next piece, and releases its memory in the budget. The permit also covers `later_bytes` that follow.
    pub(crate) fn next(&mut self, permit: &ResponsePermit, later_bytes: usize) -> Option<Bytes> {
        let piece = self.0.pop_front()?;
        permit.shrink_to(self.0.len() * UNIT_BYTES + later_bytes);
        Some(piece)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.back().map_or(0, |last| (self.0.len() - 1) * UNIT_BYTES + last.len())
    }
}
