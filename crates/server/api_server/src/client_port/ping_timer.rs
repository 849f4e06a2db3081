//! Shortens the keepalive of a worker's connection, so that the tasks of a frozen worker soon go to others.
//!
//! `hyper` fixes the interval and the timeout of its pings when a connection begins, and uses its HTTP/2 timer for
//! nothing else. So this timer ends each of those sleeps early, once the connection has had a worker's call.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};

const WORK_PATH: &str = "/sinew.v1.Jobs/Work";
/// A silent client is disconnected after up to three sleeps: the one in which it last sent something, the one after
/// which it gets a ping, and the timeout of that.
const WORKER_SLEEP_MAX: Duration = Duration::from_secs(5);

/// The timer of one connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct PingTimer {
    has_worker: Arc<AtomicBool>,
}

struct PingSleep {
    sleep: Pin<Box<tokio::time::Sleep>>,
    /// When it ends at the latest if the connection has a worker.
    early_end: tokio::time::Instant,
    has_worker: Arc<AtomicBool>,
}

impl PingTimer {
    pub(crate) fn on_call(&self, path: &str) {
        if path == WORK_PATH {
            self.has_worker.store(true, Ordering::Relaxed);
        }
    }
}

impl Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        Box::pin(PingSleep {
            sleep: Box::pin(tokio::time::sleep_until(deadline.into())),
            early_end: tokio::time::Instant::now() + WORKER_SLEEP_MAX,
            has_worker: Arc::clone(&self.has_worker),
        })
    }

    fn now(&self) -> Instant {
        tokio::time::Instant::now().into()
    }
}

impl Sleep for PingSleep {}

impl Future for PingSleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let early_end = self.early_end;
        if self.has_worker.load(Ordering::Relaxed) && early_end < self.sleep.deadline() {
            self.sleep.as_mut().reset(early_end);
        }
        self.sleep.as_mut().poll(context)
    }
}
