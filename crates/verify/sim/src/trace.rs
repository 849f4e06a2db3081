//! The trace of a run: a hash over all events and, on request, a line for each.
//!
//! Invariant: runs with equal hashes had the same events. The hash covers each event's time and bytes but not its text,
//! so tracing does not change it.

use std::fmt;

/// One line of the trace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    /// World time in microseconds.
    pub at: u64,
    /// What happened.
    pub text: String,
}

impl fmt::Display for Line {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:>5}.{:06} {}", self.at / 1_000_000, self.at % 1_000_000, self.text)
    }
}

#[derive(Debug)]
pub(crate) struct Trace {
    hash: u64,
    lines: Option<Vec<Line>>,
}

impl Trace {
    /// `lines`: whether to keep the text of events.
    pub(crate) fn new(lines: bool) -> Self {
        Self { hash: 0xCBF2_9CE4_8422_2325, lines: lines.then(Vec::new) }
    }

    /// Mixes a number in.
    pub(crate) fn mix(&mut self, value: u64) {
        self.hash = (self.hash ^ value).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
    }

    /// Mixes bytes in.
    pub(crate) fn mix_bytes(&mut self, bytes: &[u8]) {
        self.mix(hash_bytes(bytes));
    }

    /// Records an event. Its time and kind go into the hash, and its text into the trace.
    pub(crate) fn note(&mut self, at: u64, kind: u64, describe: impl FnOnce() -> String) {
        self.mix(at);
        self.mix(kind);
        if let Some(lines) = &mut self.lines {
            lines.push(Line { at, text: describe() });
        }
    }

    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn into_lines(self) -> Vec<Line> {
        self.lines.unwrap_or_default()
    }
}

/// A fast hash of bytes, for comparisons within one run.
pub(crate) fn hash_bytes(bytes: &[u8]) -> u64 {
    let mut hash = bytes.len() as u64 ^ 0x51_7C_C1_B7_27_22_0A_95;
    for chunk in bytes.chunks(8) {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        hash = (hash ^ u64::from_le_bytes(word)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        hash ^= hash >> 29;
    }
    hash
}
