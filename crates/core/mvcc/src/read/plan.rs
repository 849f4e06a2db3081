//! Properties of a read that a host needs before running it: its potential cost, and how recent the state must be.

use base::Revision;

use crate::model::command::{Op, RangeRequest, Txn};
use crate::read::stream::RangeStream;

impl RangeRequest {
    /// Whether the read can stop once it has found some number of bytes. Counting, filtering and sorting visit the
    /// whole range, and so does a read with a limit, since its response has the count of the range. A cheap read may
    /// still step over many deleted rows; see [`ScanLimit`](crate::ScanLimit).
    #[must_use]
    pub fn is_cheap(&self) -> bool {
        self.range_end.is_empty() || (self.limit <= 0 && !self.count_only && RangeStream::supports(self))
    }
}

impl Txn {
    /// Whether all reads [are cheap](RangeRequest::is_cheap); compares over ranges may read everything.
    #[must_use]
    pub fn reads_are_cheap(&self) -> bool {
        self.compares.iter().all(|compare| compare.range_end.is_empty())
            && self.success.iter().chain(&self.failure).all(|op| match op {
                Op::Range(range) => range.is_cheap(),
                Op::Txn(inner) => inner.reads_are_cheap(),
                Op::Put(_) | Op::DeleteRange(_) | Op::Record(_) | Op::Empty => true,
            })
    }

    /// The highest revision that a read asks for; 0 if none names one.
    #[must_use]
    pub fn latest_requested(&self) -> Revision {
        let ops = self.success.iter().chain(&self.failure);
        let requested = ops.filter_map(|op| match op {
            Op::Range(range) => Some(range.revision),
            Op::Txn(inner) => Some(inner.latest_requested()),
            Op::Put(_) | Op::DeleteRange(_) | Op::Record(_) | Op::Empty => None,
        });
        requested.max().unwrap_or_default()
    }

    /// Whether every operation is a read that accepts stale state, and there is one.
    #[must_use]
    pub fn is_serializable(&self) -> bool {
        let mut ops = self.success.iter().chain(&self.failure).peekable();
        ops.peek().is_some() && ops.all(|op| matches!(op, Op::Range(range) if range.serializable))
    }
}
