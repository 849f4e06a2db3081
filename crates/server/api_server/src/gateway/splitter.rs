//! Splits the messages that a client sends on a WebSocket into small ones, before `tungstenite` reads them.
//!
//! That library buffers each message whole, and keeps the buffer afterwards. In a stream of requests the boundaries of
//! messages mean nothing, so after the split only [`requests`](super::requests) buffers a request, under its permit.
//!
//! Invariant: the payload and the control frames keep their order, and only an empty message yields an empty one.

use std::io::{self, Cursor};

use bytes::Bytes;
use futures_util::stream;
use tokio::io::{AsyncRead, AsyncReadExt as _, BufReader};
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_util::io::StreamReader;

/// A multiple of 4, so that the mask of a frame applies to each of its pieces (RFC 6455, section 5.3).
const PIECE_BYTES: u64 = 4096;
/// Enough to read a small frame at once. Most WebSockets are idle watches.
const BUFFER_BYTES: usize = 256;

/// The bytes from a client.
pub(super) type Source = Box<dyn AsyncRead + Send + Unpin>;

/// A message above `bytes_max` yields a header with its length, which the library refuses.
pub(super) fn split(source: Source, bytes_max: usize) -> Source {
    let source = BufReader::with_capacity(BUFFER_BYTES, source);
    let splitter = Splitter { source, bytes_max: bytes_max as u64, message_bytes: None, rest: None };
    let next = |mut splitter: Splitter| async { io::Result::Ok(Some((splitter.next().await?, splitter))) };
    Box::new(StreamReader::new(Box::pin(stream::try_unfold(splitter, next))))
}

struct Splitter {
    source: BufReader<Source>,
    bytes_max: u64,
    /// The length so far of a message whose last frame has not begun.
    message_bytes: Option<u64>,
    /// The header for the remaining pieces of a frame, and their total length.
    rest: Option<(FrameHeader, u64)>,
}

impl Splitter {
    /// The next piece, encoded as a frame.
    async fn next(&mut self) -> io::Result<Bytes> {
        let (header, length) = match self.rest.take() {
            Some(rest) => rest,
            None => self.begin_frame().await?,
        };
        let mut frame = Vec::new();
        if length > self.bytes_max {
            header.format(length, &mut frame).map_err(io::Error::other)?;
            return Ok(frame.into());
        }
        let piece = length.min(PIECE_BYTES);
        header.format(piece, &mut frame).map_err(io::Error::other)?;
        let start = frame.len();
        frame.resize(start + usize::try_from(piece).expect("a piece is small"), 0);
        self.source.read_exact(&mut frame[start..]).await?;
        self.rest = (length > piece).then_some((header, length - piece));
        Ok(frame.into())
    }

    /// The header for the pieces of the next frame, and their total length. Empty fragments are skipped.
    async fn begin_frame(&mut self) -> io::Result<(FrameHeader, u64)> {
        loop {
            let (header, length) = self.read_header().await?;
            let total = match (header.opcode, self.message_bytes) {
                (OpCode::Control(_), _) => return Ok((header, length)),
                (OpCode::Data(Data::Text | Data::Binary), None) => length,
                (OpCode::Data(Data::Continue), Some(before)) => before.saturating_add(length),
                (OpCode::Data(kind), _) => return Err(io::Error::other(format!("unexpected {kind} frame"))),
            };
            self.message_bytes = (!header.is_final).then_some(total);
            if length > 0 || header.is_final && total == 0 {
                // Not text, because a piece may end within a character.
                let header = FrameHeader { is_final: true, opcode: OpCode::Data(Data::Binary), ..header };
                return Ok((header, if total > self.bytes_max { total } else { length }));
            }
        }
    }

    async fn read_header(&mut self) -> io::Result<(FrameHeader, u64)> {
        let mut bytes = Vec::new();
        loop {
            bytes.push(self.source.read_u8().await?);
            if let Some(parsed) = FrameHeader::parse(&mut Cursor::new(&bytes)).map_err(io::Error::other)? {
                return Ok(parsed);
            }
        }
    }
}
