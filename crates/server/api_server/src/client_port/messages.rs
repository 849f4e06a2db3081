//! Finds the gRPC messages in a stream of bytes, to count them and their bytes.

use bytes::Buf as _;

/// The size of a message's prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// The counts for one chunk of a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Found {
    /// The number of messages that start in the chunk.
    pub(crate) begun: u64,
    /// Bytes of messages, without their prefixes.
    pub(crate) bytes: u64,
}

/// Parses a stream incrementally.
#[derive(Debug, Default)]
pub(crate) struct Messages {
    /// The number of prefix bytes received, and the length decoded from them.
    prefix: usize,
    length: usize,
    /// The remaining bytes of the current message.
    left: usize,
}

impl Messages {
    /// Counts what is in the next `bytes`.
    pub(crate) fn find(&mut self, mut bytes: &[u8]) -> Found {
        let mut found = Found::default();
        while !bytes.is_empty() {
            let of_message = self.left.min(bytes.len());
            bytes.advance(of_message);
            self.left -= of_message;
            found.bytes += of_message as u64;
            while self.left == 0 && !bytes.is_empty() {
                let byte = usize::from(bytes.get_u8());
                // The first byte is the flag.
                self.length = if self.prefix == 0 { 0 } else { self.length << 8 | byte };
                self.prefix += 1;
                if self.prefix == PREFIX_BYTES {
                    (self.prefix, self.left) = (0, self.length);
                    found.begun += 1;
                }
            }
        }
        found
    }

    /// The length of the current message, if more of it is to come.
    pub(crate) fn incomplete(&self) -> Option<usize> {
        (self.left > 0).then_some(self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_however_the_bytes_are_cut() {
        let mut stream = Vec::new();
        let lengths = [0_u32, 1, 300, 70_000, 0];
        for length in lengths {
            stream.push(0);
            stream.extend_from_slice(&length.to_be_bytes());
            // Bytes that would be taken for a prefix.
            stream.resize(stream.len() + length as usize, 0);
        }
        for size in [1, 2, 5, 6, 64, 4096, stream.len()] {
            let mut messages = Messages::default();
            let found: Vec<Found> = stream.chunks(size).map(|bytes| messages.find(bytes)).collect();
            assert_eq!(found.iter().map(|found| found.begun).sum::<u64>(), 5, "by {size}");
            let bytes: u64 = lengths.iter().map(|length| u64::from(*length)).sum();
            assert_eq!(found.iter().map(|found| found.bytes).sum::<u64>(), bytes, "by {size}");
        }
    }
}
