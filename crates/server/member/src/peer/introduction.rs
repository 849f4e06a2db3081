//! The first messages that a member sends on a connection: the list of its latest starts. See `storage::starts`.
//!
//! Invariant: no message from a member is processed before its starts are checked. They are encoded in messages
//! that the node ignores, each of which carries one 62-bit word.
//!
//! ```text
//! 0 | number of the last start | count, 8 bits      then `count` times:      1 | id of a start, oldest first
//! 2 | id of a start of the receiver                 a receiver that lacks it has stale data and must stop
//! ```

use node::PeerMessage;
use storage::starts::{LatestStarts, STARTS_MAX};

use crate::peer::frame;

/// The payload bits of a word, below its two tag bits.
const BITS: u32 = 60;
const COUNT_BITS: u32 = 8;
const LIST: u64 = 0;
const ID: u64 = 1;
const OUTDATED: u64 = 2;

/// A message between hosts, which the node never sees.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum HostMessage {
    /// The sender's latest starts.
    Starts(LatestStarts),
    /// The id of a start of the receiver that is missing from the receiver's own list.
    Outdated(u64),
}

/// Generates the ID of a new start.
pub(crate) fn start_id() -> u64 {
    crate::clock::random() >> (u64::BITS - BITS)
}

/// Whether a member can have these starts. They are stored, and one may be sent back in a word.
pub(crate) fn is_valid(starts: &LatestStarts) -> bool {
    (1..=STARTS_MAX).contains(&starts.ids.len())
        && (starts.ids.len() as u64..1 << (BITS - COUNT_BITS)).contains(&starts.last)
        && starts.ids.iter().all(|id| id >> BITS == 0)
}

/// Encodes `message` as a sequence of one-word messages.
pub(crate) fn words(message: &HostMessage) -> Vec<PeerMessage> {
    let word = |kind: u64, value: u64| PeerMessage::Host(kind << BITS | value);
    match message {
        HostMessage::Starts(starts) => {
            let count = word(LIST, starts.last << COUNT_BITS | starts.ids.len() as u64);
            std::iter::once(count).chain(starts.ids.iter().map(|id| word(ID, *id))).collect()
        }
        HostMessage::Outdated(start_id) => vec![word(OUTDATED, *start_id)],
    }
}

/// Encodes `message` as frames.
pub(crate) fn frames(message: &HostMessage) -> Vec<u8> {
    let mut out = Vec::new();
    for word in words(message) {
        frame::put(&mut out, |out| word.encode(out));
    }
    out
}

/// Reassembles another host's message from its words.
#[derive(Default)]
pub(crate) struct Decoder {
    starts: LatestStarts,
    missing: usize,
    has_begun: bool,
}

impl Decoder {
    /// Whether a complete list of starts has arrived on this connection, so that other messages may follow.
    pub(crate) const fn has_starts(&self) -> bool {
        self.has_begun && !self.is_incomplete()
    }

    const fn is_incomplete(&self) -> bool {
        self.missing > 0
    }

    /// Takes a word; returns the message once it is complete.
    pub(crate) fn take(&mut self, word: u64) -> Result<Option<HostMessage>, &'static str> {
        let value = word & ((1 << BITS) - 1);
        match word >> BITS {
            LIST if !self.is_incomplete() => {
                self.has_begun = true;
                self.missing = (value & ((1 << COUNT_BITS) - 1)) as usize;
                self.starts = LatestStarts { last: value >> COUNT_BITS, ids: Vec::new() };
                if self.missing == 0 || self.missing > STARTS_MAX || self.missing as u64 > self.starts.last {
                    return Err("invalid number of starts");
                }
                Ok(None)
            }
            ID if self.is_incomplete() => {
                self.starts.ids.push(value);
                self.missing -= 1;
                Ok((!self.is_incomplete()).then(|| HostMessage::Starts(std::mem::take(&mut self.starts))))
            }
            OUTDATED if !self.is_incomplete() => Ok(Some(HostMessage::Outdated(value))),
            _ => Err("malformed list of starts"),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    fn decoded(message: &HostMessage) -> Vec<Option<HostMessage>> {
        let mut input = BytesMut::from(&frames(message)[..]);
        let mut decoder = Decoder::default();
        let mut decoded = Vec::new();
        while let Some(body) = frame::take(&mut input).expect("a frame") {
            let Ok(PeerMessage::Host(word)) = PeerMessage::decode(body) else { panic!("another message") };
            decoded.push(decoder.take(word).expect("a valid word"));
        }
        decoded
    }

    #[test]
    fn a_message_is_decoded_once_it_is_complete() {
        let starts = HostMessage::Starts(LatestStarts { last: 300, ids: vec![(1 << BITS) - 1, 0, 7] });
        assert_eq!(decoded(&starts), [None, None, None, Some(starts)]);
        assert_eq!(decoded(&HostMessage::Outdated(7)), [Some(HostMessage::Outdated(7))]);
        assert!(start_id() < 1 << BITS);
    }

    #[test]
    fn other_messages_may_follow_only_a_complete_list() {
        let mut decoder = Decoder::default();
        for word in [LIST << BITS | 1 << COUNT_BITS | 1, ID << BITS] {
            assert!(!decoder.has_starts());
            decoder.take(word).expect("a valid word");
        }
        assert!(decoder.has_starts());
    }

    #[test]
    fn malformed_lists_are_rejected() {
        let list = |last: u64, count: u64| LIST << BITS | last << COUNT_BITS | count;
        for words in [
            vec![ID << BITS],
            vec![list(0, 0)],
            vec![list(3, 4)],
            vec![list(100, 65)],
            vec![list(9, 2), list(9, 2)],
            vec![list(9, 2), OUTDATED << BITS],
            vec![3 << BITS],
        ] {
            let mut decoder = Decoder::default();
            let (last, before) = words.split_last().expect("words");
            assert!(before.iter().all(|word| decoder.take(*word) == Ok(None)));
            assert!(decoder.take(*last).is_err(), "{words:x?}");
        }
    }
}
