//! A high-resolution timer. The node paces its rounds in tenths of a millisecond, but tokio's timers have millisecond
//! resolution.

use std::time::Duration;

use base::{Fault, Instant};

/// A timer on the node's clock. Must be created inside a runtime.
pub(crate) struct Timer {
    inner: platform::Timer,
    due: Instant,
}

impl Timer {
    pub(crate) fn new() -> Result<Self, Fault> {
        let inner = platform::Timer::new().map_err(|error| fault(&error))?;
        Ok(Self { inner, due: Instant(0) })
    }

    /// Arms the timer to fire once at `due`, or immediately if that has passed.
    pub(crate) fn set(&mut self, due: Instant) -> Result<(), Fault> {
        if due == self.due {
            return Ok(());
        }
        self.due = due;
        self.inner.set(Duration::from_micros(due.0)).map_err(|error| fault(&error))
    }

    /// Waits until the timer fires.
    pub(crate) async fn expired(&mut self) -> Result<(), Fault> {
        self.inner.expired().await.map_err(|error| fault(&error))?;
        self.due = Instant(0);
        Ok(())
    }
}

fn fault(error: &std::io::Error) -> Fault {
    Fault::io("timer", "timerfd", error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;

    #[tokio::test]
    async fn fires_at_the_deadline_and_not_before() {
        let mut timer = Timer::new().unwrap();
        for wait in [0, 300, 2000] {
            let due = clock::now() + Duration::from_micros(wait);
            timer.set(due).unwrap();
            timer.expired().await.unwrap();
            assert!(clock::now() >= due, "fired before {due:?}");
        }
    }
}
