//! The first messages that a member sends on a connection: its latest starts, see `storage::starts`.
//!
//! Invariant: no message of a member is processed before its starts are checked. The first release neither sends nor
//! reads starts: they are encoded in messages that it ignores, each of which holds a word of 62 bits.
//!
//! ```text
//! 0 | number of the last start | count, 8 bits      then `count` times:      1 | id of a start, oldest first
//! 2 | id of a start of the receiver                 if it does not know it, its data is an old copy, and it must stop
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

/// A number for a new start.
pub(crate) fn start_id() -> u64 {
    crate::clock::random() >> (u64::BITS - BITS)
}

/// Encodes `said` as a sequence of one-word messages.
pub(crate) fn words(said: &HostMessage) -> Vec<PeerMessage> {
    let word = |kind: u64, value: u64| PeerMessage::Host(kind << BITS | value);
    match said {
        HostMessage::Starts(starts) => {
            let count = word(LIST, starts.last << COUNT_BITS | starts.ids.len() as u64);
            std::iter::once(count).chain(starts.ids.iter().map(|id| word(ID, *id))).collect()
        }
        HostMessage::Outdated(start_id) => vec![word(OUTDATED, *start_id)],
    }
}

/// Encodes `said` as frames.
pub(crate) fn frames(said: &HostMessage) -> Vec<u8> {
    let mut out = Vec::new();
    for word in words(said) {
        frame::put(&mut out, |out| word.encode(out));
    }
    out
}

/// Reassembles another host's message from its words.
#[derive(Default)]
pub(crate) struct Hearing {
    starts: LatestStarts,
    missing: usize,
}

impl Hearing {
    /// Whether a list of starts is incomplete, so that no other message may come yet.
    pub(crate) const fn is_open(&self) -> bool {
        self.missing > 0
    }

    /// Takes a word; returns the message once it is complete.
    pub(crate) fn take(&mut self, word: u64) -> Result<Option<HostMessage>, &'static str> {
        let value = word & ((1 << BITS) - 1);
        match word >> BITS {
            LIST if !self.is_open() => {
                self.missing = (value & ((1 << COUNT_BITS) - 1)) as usize;
                self.starts = LatestStarts { last: value >> COUNT_BITS, ids: Vec::new() };
                if self.missing == 0 || self.missing > STARTS_MAX || self.missing as u64 > self.starts.last {
                    return Err("an impossible number of starts");
                }
                Ok(None)
            }
            ID if self.is_open() => {
                self.starts.ids.push(value);
                self.missing -= 1;
                Ok((!self.is_open()).then(|| HostMessage::Starts(std::mem::take(&mut self.starts))))
            }
            OUTDATED if !self.is_open() => Ok(Some(HostMessage::Outdated(value))),
            _ => Err("a list of starts that makes no sense"),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    fn heard(said: &HostMessage) -> Vec<Option<HostMessage>> {
        let mut input = BytesMut::from(&frames(said)[..]);
        let mut hearing = Hearing::default();
        let mut heard = Vec::new();
        while let Some(body) = frame::take(&mut input).expect("a frame") {
            let Ok(PeerMessage::Host(word)) = PeerMessage::decode(body) else { panic!("another message") };
            heard.push(hearing.take(word).expect("sound"));
        }
        heard
    }

    #[test]
    fn what_is_said_is_heard_once_it_is_whole() {
        let starts = HostMessage::Starts(LatestStarts { last: 300, ids: vec![(1 << BITS) - 1, 0, 7] });
        assert_eq!(heard(&starts), [None, None, None, Some(starts)]);
        assert_eq!(heard(&HostMessage::Outdated(7)), [Some(HostMessage::Outdated(7))]);
        assert!(start_id() < 1 << BITS);
    }

    #[test]
    fn nonsense_is_refused() {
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
            let mut hearing = Hearing::default();
            let (last, before) = words.split_last().expect("words");
            assert!(before.iter().all(|word| hearing.take(*word) == Ok(None)));
            assert!(hearing.take(*last).is_err(), "{words:x?}");
        }
    }
}
