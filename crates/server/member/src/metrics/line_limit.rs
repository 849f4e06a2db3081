//! Rate-limits repeated log lines.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Lines of one kind in a second.
const LINES_PER_SECOND: u32 = 5;

/// The rate limit for one kind of log line.
#[derive(Debug, Default)]
pub struct LineLimit(Mutex<Lines>);

#[derive(Debug, Default)]
struct Lines {
    second: Option<Instant>,
    written: u32,
    left_out: u64,
}

impl LineLimit {
    /// Returns the number of lines suppressed since the last one, or `None` if this line must be suppressed.
    pub fn take(&self, now: Instant) -> Option<u64> {
        let mut lines = self.0.lock();
        if lines.second.is_none_or(|second| now.saturating_duration_since(second) >= Duration::from_secs(1)) {
            (lines.second, lines.written) = (Some(now), 0);
        }
        if lines.written == LINES_PER_SECOND {
            lines.left_out += 1;
            return None;
        }
        lines.written += 1;
        Some(std::mem::take(&mut lines.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_line_reports_the_number_of_suppressed_lines() {
        let (limit, start) = (LineLimit::default(), Instant::now());
        let taken: Vec<_> = (0..12).map(|at| limit.take(start + Duration::from_millis(at))).collect();
        assert_eq!(taken, [vec![Some(0); 5], vec![None; 7]].concat());
        assert_eq!(limit.take(start + Duration::from_secs(1)), Some(7));
        assert_eq!(limit.take(start + Duration::from_secs(1)), Some(0));
    }
}
