//! A `timerfd` on the clock of [`Linux`](super::Linux).

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};
use tokio::io::unix::AsyncFd;

pub(crate) struct TimerFd(AsyncFd<OwnedFd>);

impl TimerFd {
    #[expect(deprecated, reason = "its successor is unsafe, and the descriptor is ours alone")]
    pub(crate) fn new() -> io::Result<Self> {
        let descriptor = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
        Ok(Self(AsyncFd::new(descriptor)?))
    }

    pub(crate) fn set(&self, due: Duration) -> io::Result<()> {
        // Zero would switch the timer off; the clock's first microsecond has passed in any case.
        let due = due.max(Duration::from_micros(1));
        let value =
            Timespec { tv_sec: i64::try_from(due.as_secs()).unwrap_or(i64::MAX), tv_nsec: due.subsec_nanos().into() };
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
        timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::ABSTIME, &once)?;
        Ok(())
    }

    pub(crate) async fn expired(&self) -> io::Result<()> {
        // Setting the timer makes the descriptor unreadable until it fires again, so its counter need not be read.
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}
