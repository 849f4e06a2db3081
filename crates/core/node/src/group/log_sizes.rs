//! The size of the applied part of a group's log, from which `log_retention` decides how much of it to keep.
//!
//! Invariant: a log is compacted only to a sample, so the size of what remains is known.

use std::collections::VecDeque;

use base::Index;

/// What is kept is a multiple of about this part of it.
const STEPS: u64 = 64;
/// What an entry costs beside its payload.
const ENTRY_OVERHEAD_BYTES: u64 = 64;

/// Samples of (index, bytes appended so far), one for about every `step_bytes` of log.
#[derive(Debug)]
pub(super) struct LogSizes {
    step_bytes: u64,
    samples: VecDeque<(Index, u64)>,
    bytes: u64,
    sampled_at: u64,
    /// Of `bytes`, those that are compacted.
    dropped_bytes: u64,
}

impl LogSizes {
    /// For a log that usually keeps `retained_bytes`, and has applied entries of these `sizes` after `base`.
    pub(super) fn new(retained_bytes: u64, base: Index, sizes: &[u32]) -> Self {
        let step_bytes = (retained_bytes / STEPS).max(1);
        let mut log = Self { step_bytes, samples: VecDeque::new(), bytes: 0, sampled_at: 0, dropped_bytes: 0 };
        for (size, index) in sizes.iter().zip(base.next().0..) {
            log.applied(Index(index), *size as usize);
        }
        log
    }

    /// An entry went through apply.
    pub(super) fn applied(&mut self, index: Index, payload_bytes: usize) {
        self.bytes += payload_bytes as u64 + ENTRY_OVERHEAD_BYTES;
        if self.bytes - self.sampled_at >= self.step_bytes {
            self.sampled_at = self.bytes;
            self.samples.push_back((index, self.bytes));
        }
    }

    /// Bytes of applied entries that the log has.
    pub(super) const fn kept_bytes(&self) -> u64 {
        self.bytes - self.dropped_bytes
    }

    /// The same if the log were compacted as far as possible without passing `index`.
    pub(super) fn bytes_after(&self, index: Index) -> u64 {
        let last = self.samples.partition_point(|(sampled, _)| *sampled <= index).checked_sub(1);
        self.bytes - last.map_or(self.dropped_bytes, |last| self.samples[last].1)
    }

    /// The highest index the log may start after: at most `most`, and with the bytes to retain left.
    pub(super) fn compact_to(&mut self, most: Index, retained_bytes: u64) -> Option<Index> {
        let mut found = None;
        while let Some(&(index, bytes)) = self.samples.front() {
            if index > most || self.bytes - bytes < retained_bytes {
                break;
            }
            (found, self.dropped_bytes) = (Some(index), bytes);
            self.samples.pop_front();
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_configured_bytes_and_never_passes_the_checkpoint() {
        const ENTRY_BYTES: u64 = 1024 * 1024;
        let payload = (ENTRY_BYTES - ENTRY_OVERHEAD_BYTES) as u32;
        let mut log = LogSizes::new(10 * ENTRY_BYTES, Index(0), &[payload; 50]);
        (51..=100).for_each(|index| log.applied(Index(index), payload as usize));
        assert_eq!(log.compact_to(Index(30), 10 * ENTRY_BYTES), Some(Index(30)), "recovered entries count too");
        assert_eq!([0, 40, 100].map(|index| log.bytes_after(Index(index)) / ENTRY_BYTES), [70, 60, 0]);
        assert_eq!(log.compact_to(Index(100), 10 * ENTRY_BYTES), Some(Index(90)));
        assert_eq!(log.compact_to(Index(100), 10 * ENTRY_BYTES), None, "a second call moves nothing");
    }
}
