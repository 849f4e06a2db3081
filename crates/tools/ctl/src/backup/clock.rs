//! The time of a backup process: its own clock, checked against the cluster's.
//!
//! Invariant: a jump of the own clock is noticed before the next time is recorded.

use std::cell::Cell;

use api::sinew::v1::TimeRequest;
use archive::{Clocks, time};
use tokio::time::Instant;

use crate::print::lag;
use crate::store::{Error, Store};

/// The last reading of both clocks, and when it was taken.
#[derive(Default)]
pub(super) struct Clock(Cell<Option<(Clocks, Instant)>>);

impl Clock {
    /// Reads both clocks.
    pub(super) async fn read(&self, cluster: &Store) -> Result<Clocks, Error> {
        let cluster_ms = cluster.call(TimeRequest {}).await?.unix_ms;
        let clocks = Clocks { own_ms: time::now_ms(), cluster_ms };
        self.0.set(Some((clocks, Instant::now())));
        Ok(clocks)
    }

    /// Both clocks without a request. The cluster's advances with the monotonic clock.
    pub(super) fn estimate(&self) -> Clocks {
        let own_ms = time::now_ms();
        let advanced = |(read, at): (Clocks, Instant)| read.cluster_ms.saturating_add(at.elapsed().as_millis() as u64);
        Clocks { own_ms, cluster_ms: self.0.get().map_or(own_ms, advanced) }
    }

    /// Both clocks. A disagreement is always read again, because a suspended machine's monotonic clock stands still.
    pub(super) async fn now(&self, cluster: &Store) -> Result<Clocks, Error> {
        match self.estimate() {
            clocks if clocks.agreed().is_some() && self.disagreement().is_none() => Ok(clocks),
            _ => self.read(cluster).await,
        }
    }

    /// What to report if the clocks disagreed when they were last read.
    pub(super) fn disagreement(&self) -> Option<String> {
        let (Clocks { own_ms, cluster_ms }, _) = self.0.get().filter(|(clocks, _)| clocks.agreed().is_none())?;
        // Whole minutes keep the text from changing with each reading.
        let skew = lag(own_ms.abs_diff(cluster_ms).saturating_add(30_000) / 60_000 * 60_000);
        let direction = if own_ms > cluster_ms { "ahead of" } else { "behind" };
        Some(format!("deletes nothing, because its clock is {skew} {direction} the cluster's: synchronize the clocks"))
    }
}
