//! The messages that wait for the connection to one peer.
//!
//! Invariant: messages leave in the order in which they were added. Only the first few are encoded. The others keep
//! sharing their payloads with the log or the request, so a backlog is not copied once more for each peer.

use std::collections::VecDeque;

use base::limits;
use node::PeerMessage;

use crate::peer::frame;

/// A message is encoded only while the frames before it are smaller than this.
const ENCODED_BYTES_MAX: usize = limits::APPEND_BYTES_MAX;

/// The frames of the next write, and the messages behind them.
#[derive(Default)]
pub(super) struct SendQueue {
    frames: Vec<u8>,
    /// Each message with the bytes that it counts. Empty unless `frames` is full.
    backlog: VecDeque<(PeerMessage, usize)>,
    backlog_bytes: usize,
}

impl SendQueue {
    /// Adds a message, and returns false if the queue is full.
    pub(super) fn push(&mut self, message: &PeerMessage) -> bool {
        if self.frames.len() < ENCODED_BYTES_MAX {
            frame::put(&mut self.frames, |out| message.encode(out));
            return true;
        }
        if self.backlog_bytes > limits::PEER_QUEUE_BYTES_MAX {
            return false;
        }
        // Only encoding yields the size of a message.
        let end = self.frames.len();
        message.encode(&mut self.frames);
        let bytes = size_of::<PeerMessage>() + self.frames.len() - end;
        self.frames.truncate(end);
        self.backlog.push_back((message.clone(), bytes));
        self.backlog_bytes += bytes;
        true
    }

    /// Replaces the contents of `buffer` with the frames of the next write, and reuses its memory.
    pub(super) fn take_frames(&mut self, buffer: &mut Vec<u8>) {
        buffer.clear();
        std::mem::swap(&mut self.frames, buffer);
        while self.frames.len() < ENCODED_BYTES_MAX
            && let Some((message, bytes)) = self.backlog.pop_front()
        {
            frame::put(&mut self.frames, |out| message.encode(out));
            self.backlog_bytes -= bytes;
        }
    }

    /// Frees the memory that is not in use.
    pub(super) fn shrink(&mut self) {
        self.frames.shrink_to_fit();
        self.backlog.shrink_to_fit();
    }
}

#[cfg(test)]
mod tests {
    use base::GroupId;
    use bytes::{Bytes, BytesMut};

    use super::*;

    #[test]
    fn a_backlog_is_bounded_shares_its_payloads_and_keeps_its_order() {
        let large = Bytes::from(vec![7; 700_000]);
        let message = |id| {
            let payload = if id % 3 == 0 { Bytes::new() } else { large.clone() };
            PeerMessage::Forward { id, group: GroupId::META, payload }
        };
        let mut queue = SendQueue::default();
        let accepted = (0..1000).take_while(|id| queue.push(&message(*id))).count() as u64;
        assert_eq!(accepted, 75, "1 MiB of frames, and 32 MiB behind them");
        assert!(queue.frames.capacity() < 4 * ENCODED_BYTES_MAX, "{} bytes", queue.frames.capacity());

        let mut received = Vec::new();
        let mut buffer = Vec::new();
        for round in 0..100 {
            queue.take_frames(&mut buffer);
            if round == 0 {
                assert!(queue.push(&message(accepted)));
            }
            let mut input = BytesMut::from(&buffer[..]);
            while let Some(body) = frame::take(&mut input).unwrap() {
                received.push(PeerMessage::decode(body).unwrap());
            }
        }
        assert!(received == (0..=accepted).map(message).collect::<Vec<_>>());
        assert_eq!(queue.backlog_bytes, 0);
    }
}
