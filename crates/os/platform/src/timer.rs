//! A high-resolution timer. The fallback uses tokio's timers, which have a resolution of one millisecond.

use std::io;
use std::time::Duration;

#[cfg(target_os = "linux")]
use crate::linux::timer::TimerFd;
use crate::portable::Portable;
use crate::system::System as _;

/// A timer on the clock of [`System::uptime`](crate::System::uptime).
pub struct Timer(Kind);

enum Kind {
    #[cfg(target_os = "linux")]
    Linux(TimerFd),
    Portable {
        due: Duration,
    },
}

impl Timer {
    /// Must be called inside a runtime.
    ///
    /// # Errors
    /// The operating system has no timer left.
    pub fn new() -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        if !crate::selection::are_fallbacks_requested() {
            return Ok(Self(Kind::Linux(TimerFd::new()?)));
        }
        Ok(Self(Kind::Portable { due: Duration::MAX }))
    }

    /// Arms the timer to fire once at the uptime `due`, or immediately if that has passed.
    ///
    /// # Errors
    /// The operating system refuses the time.
    pub fn set(&mut self, due: Duration) -> io::Result<()> {
        match &mut self.0 {
            #[cfg(target_os = "linux")]
            Kind::Linux(timer) => timer.set(due)?,
            Kind::Portable { due: current } => *current = due,
        }
        Ok(())
    }

    /// Waits until the timer fires. The timer stays armed if the wait is cancelled. If it fired unobserved and was then
    /// set again, the next wait may end early.
    ///
    /// # Errors
    /// The runtime is shutting down.
    pub async fn expired(&mut self) -> io::Result<()> {
        match &mut self.0 {
            #[cfg(target_os = "linux")]
            Kind::Linux(timer) => timer.expired().await?,
            Kind::Portable { due } => {
                // The runtime may use another clock, so the end of a sleep does not prove that the time has come.
                while let Some(remaining) = due.checked_sub(Portable.uptime()) {
                    tokio::time::sleep(remaining).await;
                }
                *due = Duration::MAX;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn the_fallback_fires_once_at_its_latest_deadline() {
        let mut timer = Timer(Kind::Portable { due: Duration::MAX });
        for wait_us in [0, 300, 2000] {
            timer.set(Duration::from_micros(u64::MAX)).unwrap();
            assert!(timeout(Duration::from_millis(2), timer.expired()).await.is_err(), "fired early");
            let due = Portable.uptime() + Duration::from_micros(wait_us);
            timer.set(due).unwrap();
            timer.expired().await.unwrap();
            assert!(Portable.uptime() >= due, "fired before {due:?}");
            assert!(timeout(Duration::from_millis(2), timer.expired()).await.is_err(), "fired twice");
        }
    }
}
