//! The identity of a history, which distinguishes clusters that have the same cluster ID (decision 0049).
//!
//! Invariant: it is never zero, so that zero can stand for its absence in protobuf messages.

use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

use crate::codec::{Code, DecodeError, Reader};

/// The length of an ID as text.
const DIGITS: usize = 16;

/// A random number that is new after every founding, restore and recovery of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HistoryId(NonZeroU64);

impl HistoryId {
    /// The ID with this number; `None` for zero.
    #[must_use]
    pub const fn new(number: u64) -> Option<Self> {
        match NonZeroU64::new(number) {
            Some(number) => Some(Self(number)),
            None => None,
        }
    }

    /// The number, which is not zero.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0DIGITS$x}", self.0)
    }
}

impl fmt::Debug for HistoryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for HistoryId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_well_formed = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = u64::from_str_radix(text, 16).ok().filter(|_| is_well_formed).and_then(Self::new);
        id.ok_or_else(|| format!("expected a history ID of {DIGITS} hexadecimal digits, as `sinew status` shows it"))
    }
}

impl Code for HistoryId {
    fn put(&self, out: &mut Vec<u8>) {
        self.get().put(out);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        Self::new(reader.varint(what)?).ok_or_else(|| reader.error(what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_has_sixteen_digits_and_is_not_zero() {
        let id = HistoryId::new(0xab).unwrap();
        assert_eq!(id.to_string(), "00000000000000ab");
        assert_eq!("00000000000000AB".parse(), Ok(id));
        for text in ["", "ab", "0000000000000000", "+0000000000000ab", "000000000000000ab", "00000000000000ag"] {
            assert!(text.parse::<HistoryId>().is_err(), "{text}");
        }
        assert!(crate::codec::decode::<HistoryId>(vec![0].into(), "history ID").is_err());
    }
}
