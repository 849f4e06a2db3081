//! Tracks whether this node knows a leader, for clients that send `hasleader`: they prefer an error to a response from
//! a node without one.
//!
//! A new request fails immediately while there is no leader. An open stream gets a grace period, because the next
//! leader is usually elected quickly and reopening the stream costs the client more than waiting. On a node that has
//! just started, a new stream waits for the first leader.

use std::time::Duration;

use http::{HeaderMap, HeaderName};
use tokio::sync::watch;
use tokio::time::timeout;

/// The metadata key with which etcd's clients require a leader.
pub static NEEDS_LEADER: HeaderName = HeaderName::from_static("hasleader");
/// A stream is closed after this many election timeouts without a leader, as in etcd.
const ELECTION_TIMEOUTS_MAX: u32 = 3;

/// Whether the client prefers an error to a response from a server without a leader.
pub fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get(&NEEDS_LEADER).is_some_and(|value| value == "true")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leader {
    /// None was known since the node started.
    Awaited,
    Known,
    Lost,
}

/// What the node thread knows about the leader, for tasks that wait for a change.
#[derive(Debug)]
pub struct Leadership(watch::Sender<Leader>);

impl Leadership {
    /// `is_known` is whether a leader is known at the start.
    pub fn new(is_known: bool) -> Self {
        Self(watch::Sender::new(if is_known { Leader::Known } else { Leader::Awaited }))
    }

    /// A leader was found, or the one that was known is lost.
    pub fn set_known(&self, is_known: bool) {
        self.0.send_replace(if is_known { Leader::Known } else { Leader::Lost });
    }

    /// Whether a leader is known now.
    pub fn is_known(&self) -> bool {
        *self.0.borrow() == Leader::Known
    }

    /// Waits for the first leader after the start, for as long as an open stream would. Returns whether there is one
    /// now.
    pub async fn begins(&self, election_timeout: Duration) -> bool {
        let mut leader = self.0.subscribe();
        let begun = leader.wait_for(|leader| *leader != Leader::Awaited);
        timeout(election_timeout * ELECTION_TIMEOUTS_MAX, begun).await.is_ok() && self.is_known()
    }

    /// Returns when there was no leader for so long that an open stream must end.
    pub fn is_missed(&self, election_timeout: Duration) -> impl Future<Output = ()> + Send + use<> {
        let mut leader = self.0.subscribe();
        async move {
            // An error means that the node is gone: there will be no leader any more.
            while leader.wait_for(|leader| *leader != Leader::Known).await.is_ok() {
                let next = leader.wait_for(|leader| *leader == Leader::Known);
                if !matches!(timeout(election_timeout * ELECTION_TIMEOUTS_MAX, next).await, Ok(Ok(_))) {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    /// Longer than any test.
    const LONG: Duration = Duration::from_secs(3600);
    const SHORT: Duration = Duration::from_millis(1);

    async fn is_ready(future: impl Future) -> bool {
        timeout(Duration::ZERO, future).await.is_ok()
    }

    #[tokio::test]
    async fn only_the_first_leader_is_waited_for() {
        let leadership = Leadership::new(false);
        assert!(!leadership.is_known());
        assert!(!leadership.begins(SHORT).await, "no leader was elected");
        let mut begins = pin!(leadership.begins(LONG));
        assert!(!is_ready(&mut begins).await);
        leadership.set_known(true);
        assert!(begins.await && leadership.is_known());
        leadership.set_known(false);
        assert!(!leadership.begins(LONG).await && !leadership.is_known());
    }

    #[tokio::test]
    async fn a_leader_is_missed_when_the_next_one_does_not_come() {
        let leadership = Leadership::new(true);
        let (mut long, mut short) = (pin!(leadership.is_missed(LONG)), pin!(leadership.is_missed(SHORT)));
        assert!(!is_ready(&mut long).await && !is_ready(&mut short).await);
        leadership.set_known(false);
        assert!(!is_ready(&mut long).await);
        short.await;
        leadership.set_known(true);
        assert!(!is_ready(&mut long).await);
        drop(leadership);
        long.await;
    }
}
