//! Overwrites the `:authority` pseudo-header of incoming requests, so that clients may send any value.
//!
//! gRPC clients send the address that they were configured with as `:authority`: `http://host:2379/`, for example, or
//! several addresses with commas between them. etcd ignores it, and so does this server. But `h2` refuses a value that
//! is not a valid URI authority with PROTOCOL_ERROR, before any code of ours sees the call, and this cannot be switched
//! off. So the value is replaced as it arrives with one that every parser accepts.
//!
//! Invariant: only the bytes of such values change, never their number. Client and server keep identical dynamic
//! tables, from which the oldest fields are evicted when the table is full (RFC 7541, section 4). Since no value
//! becomes longer, every field that the client refers to is still in the server's table.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The first bytes of an HTTP/2 connection.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Length, kind, flags and stream of a frame (RFC 9113, section 4.1).
const HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

const AUTHORITY: &[u8] = b":authority";
/// Its index in the static table of HPACK.
const AUTHORITY_INDEX: u8 = 1;
/// "x", and "X" in the Huffman code, which takes eight bits there as well.
const LETTER: (u8, u8) = (b'x', 0xfc);
/// "!!!!" in the Huffman code: four letters in five bytes. Brackets take 13 bits, so a short IPv6 address may have
/// fewer letters than bytes, and the new value must not have more letters than the old one.
const FOUR_IN_FIVE: [u8; 5] = [0xfe, 0x3f, 0x8f, 0xe3, 0xf8];

/// A connection, or its receiving half.
#[derive(Debug)]
pub(crate) struct AnyAuthority<R> {
    inner: R,
    frames: Frames,
}

impl<R> AnyAuthority<R> {
    /// Wraps a connection of which nothing was read yet.
    pub(crate) fn new(inner: R) -> Self {
        Self { inner, frames: Frames::default() }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for AnyAuthority<R> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        // hyper-util takes a connection for invalid HTTP/1 if it reads only a part of the preface, so that part is held
        // back. The buffer for the first request is always larger than the preface.
        loop {
            buffer.put_slice(this.frames.partial_preface());
            let start = buffer.filled().len();
            let polled = Pin::new(&mut this.inner).poll_read(context, buffer);
            if buffer.filled().len() == start {
                buffer.set_filled(before);
                return polled;
            }
            this.frames.pass(&mut buffer.filled_mut()[start..]);
            if this.frames.partial_preface().is_empty() {
                return polled;
            }
            buffer.set_filled(before);
        }
    }
}

/// Passes everything through.
impl<W: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<W> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().inner).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_shutdown(context)
    }
}

/// The position in a client's stream of frames.
#[derive(Debug, Default)]
struct Frames {
    at: FramePart,
    /// The number of bytes received of the preface, or of a frame header.
    received: usize,
    head: [u8; HEAD_BYTES],
    /// The remaining bytes of the payload, and how many of them precede its fields.
    payload: usize,
    before_fields: usize,
    fields: Fields,
}

#[derive(Debug, Default, Clone, Copy)]
enum FramePart {
    #[default]
    Preface,
    /// HTTP/1, which has no frames.
    NoFrames,
    Head,
    Payload,
}

impl Frames {
    /// The bytes so far, while they are the beginning of the preface.
    fn partial_preface(&self) -> &'static [u8] {
        if matches!(self.at, FramePart::Preface) { &PREFACE[..self.received] } else { &[] }
    }

    fn pass(&mut self, mut bytes: &mut [u8]) {
        while let Some(&first) = bytes.first() {
            let passed = match self.at {
                FramePart::NoFrames => return,
                FramePart::Preface => self.preface(first),
                FramePart::Head => self.head(bytes),
                FramePart::Payload => self.payload(bytes),
            };
            bytes = &mut bytes[passed..];
        }
    }

    fn preface(&mut self, byte: u8) -> usize {
        self.at = if byte == PREFACE[self.received] { FramePart::Preface } else { FramePart::NoFrames };
        self.received += 1;
        if self.received == PREFACE.len() {
            (self.at, self.received) = (FramePart::Head, 0);
        }
        1
    }

    fn head(&mut self, bytes: &[u8]) -> usize {
        let here = bytes.len().min(HEAD_BYTES - self.received);
        self.head[self.received..][..here].copy_from_slice(&bytes[..here]);
        self.received += here;
        if self.received == HEAD_BYTES {
            let [high, middle, low, _, flags, ..] = self.head;
            let flag = |flag, bytes| if flags & flag != 0 { bytes } else { 0 };
            self.received = 0;
            self.payload = u32::from_be_bytes([0, high, middle, low]) as usize;
            self.before_fields = flag(PADDED, 1) + flag(PRIORITY, 5);
            self.fields = Fields::default();
            self.at = if self.payload == 0 { FramePart::Head } else { FramePart::Payload };
        }
        here
    }

    fn payload(&mut self, bytes: &mut [u8]) -> usize {
        let here = self.payload.min(bytes.len());
        // Fields that do not fit into this frame continue in later frames, but pseudo-headers come first. Padding is
        // zeros, which read like empty fields.
        if self.head[3] == HEADERS {
            let skipped = self.before_fields.min(here);
            self.before_fields -= skipped;
            self.fields.pass(&mut bytes[skipped..here]);
        }
        self.payload -= here;
        if self.payload == 0 {
            self.at = FramePart::Head;
        }
        here
    }
}

/// The position in the fields of a request (RFC 7541, section 6).
#[derive(Debug, Default)]
struct Fields {
    part: Part,
    /// Whether the current field is `:authority`.
    is_authority: bool,
    /// For the current string: whether it is in the Huffman code, its bytes, and how many of them have arrived.
    is_coded: bool,
    length: usize,
    received: usize,
}

#[derive(Debug, Default, Clone, Copy)]
enum Part {
    /// The first byte of a field, which determines its kind.
    #[default]
    First,
    /// The rest of a number, and whether a value follows it.
    Number {
        has_value: bool,
    },
    Length(Text),
    /// The rest of a length, and the position of its next bits.
    LongLength(Text, u32),
    Bytes(Text),
}

#[derive(Debug, Clone, Copy)]
enum Text {
    Name,
    Value,
}

impl Fields {
    fn pass(&mut self, mut bytes: &mut [u8]) {
        while let Some(&byte) = bytes.first() {
            let has_more = byte & 0x80 != 0;
            let mut passed = 1;
            self.part = match self.part {
                Part::First => self.first(byte),
                Part::Number { .. } if has_more => self.part,
                Part::Number { has_value: true } => Part::Length(Text::Value),
                Part::Number { has_value: false } => Part::First,
                Part::Length(text) => {
                    (self.is_coded, self.length, self.received) = (has_more, usize::from(byte & 0x7f), 0);
                    if self.length == 0x7f { Part::LongLength(text, 0) } else { self.rest_of(text) }
                }
                Part::LongLength(text, shift) => {
                    // A length that does not fit here is refused by h2.
                    let more = usize::from(byte & 0x7f).checked_shl(shift).unwrap_or(0);
                    self.length = self.length.saturating_add(more);
                    if has_more { Part::LongLength(text, shift + 7) } else { self.rest_of(text) }
                }
                Part::Bytes(text) => {
                    passed = bytes.len().min(self.length - self.received);
                    self.text(text, &mut bytes[..passed]);
                    self.rest_of(text)
                }
            };
            bytes = &mut bytes[passed..];
        }
    }

    fn first(&mut self, byte: u8) -> Part {
        let (largest, has_value) = match byte {
            // A field from the table.
            0x80.. => (0x7f, false),
            // A field that enters the table.
            0x40.. => (0x3f, true),
            // A new size of the table.
            0x20.. => (0x1f, false),
            // A field that does not enter the table.
            _ => (0x0f, true),
        };
        let number = byte & largest;
        self.is_authority = has_value && number == AUTHORITY_INDEX;
        match number {
            _ if number == largest => Part::Number { has_value },
            _ if !has_value => Part::First,
            0 => Part::Length(Text::Name),
            _ => Part::Length(Text::Value),
        }
    }

    /// The next state, given how much of the current string has arrived.
    fn rest_of(&mut self, text: Text) -> Part {
        match text {
            _ if self.received < self.length => Part::Bytes(text),
            Text::Name => Part::Length(Text::Value),
            Text::Value => Part::First,
        }
    }

    fn text(&mut self, text: Text, bytes: &mut [u8]) {
        match text {
            // Some clients write the name out instead of using the static table.
            Text::Name => {
                let rest = AUTHORITY.get(self.received..).unwrap_or_default();
                let is_so_far = self.is_authority || self.received == 0;
                self.is_authority = is_so_far && self.length == AUTHORITY.len() && rest.starts_with(bytes);
            }
            Text::Value if self.is_authority => {
                for (at, byte) in (self.received..).zip(&mut *bytes) {
                    *byte = letter(self.is_coded, at, self.length);
                }
            }
            Text::Value => {}
        }
        self.received += bytes.len();
    }
}

/// One byte of the new value, which has `length` bytes.
fn letter(is_coded: bool, at: usize, length: usize) -> u8 {
    let in_fives = length - length % FOUR_IN_FIVE.len();
    match is_coded {
        false => LETTER.0,
        true if at < in_fives => FOUR_IN_FIVE[at % FOUR_IN_FIVE.len()],
        true => LETTER.1,
    }
}

#[cfg(test)]
mod tests {
    use base::Prng;
    use bytes::Bytes;
    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use member::config::ClientPing;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::sync::mpsc;

    use super::*;
    use crate::client_port::connection;
    use crate::client_port::ping_timer::PingTimer;

    /// `http://127.0.0.1:2379/` in the Huffman code, as the Go client sends it.
    const CODED: [u8; 16] =
        [0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x04, 0x4e, 0xae, 0x05, 0xc0, 0xb8, 0x6e, 0x09, 0x97, 0x5f, 0x63];

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let [_, length @ ..] = u32::try_from(payload.len()).expect("small").to_be_bytes();
        [&length[..], &[kind, flags, 0, 0, 0, stream], payload].concat()
    }

    /// A GET of `/`; the name is a field in full, or the number it has in the table.
    fn get(stream: u8, name: &[u8]) -> Vec<u8> {
        frame(HEADERS, 0x05, stream, &[&[0x82, 0x86, 0x84], name].concat())
    }

    /// The paths and fields that a server reads, when the client's bytes arrive in chunks of `chunk_bytes`.
    async fn served(sent: &[u8], requests: usize, chunk_bytes: usize) -> Vec<(String, usize)> {
        let (near, far) = tokio::io::duplex(chunk_bytes);
        let (reader, writer) = tokio::io::split(far);
        let (seen, mut requested) = mpsc::unbounded_channel();
        let service = service_fn(move |request: Request<Incoming>| {
            seen.send((request.uri().path().to_owned(), request.headers().len())).expect("the test listens");
            async { Ok::<_, !>(Response::new(Full::<Bytes>::default())) }
        });
        let io = TokioIo::new(tokio::io::join(AnyAuthority::new(reader), writer));
        let builder = connection::builder(100, ClientPing::default(), PingTimer::default());
        let serving = tokio::spawn(async move { builder.serve_connection(io, service).await });
        let (mut responses, mut near) = tokio::io::split(near);
        let listening = tokio::spawn(async move { responses.read_to_end(&mut Vec::new()).await });
        near.write_all(sent).await.expect("taken");
        let mut found = Vec::new();
        while found.len() < requests {
            found.push(requested.recv().await.expect("a request"));
        }
        serving.abort();
        listening.abort();
        found
    }

    #[tokio::test]
    async fn any_authority_is_accepted() {
        let named = |name: &[u8]| [&[u8::try_from(name.len()).expect("short")], name].concat();
        let raw = named(b"ipv4:127.0.0.1:1,127.0.0.1:2");
        let names = [
            [&[0x41][..], &raw].concat(),
            [&[0x41, 0x80 | 16][..], &CODED].concat(),
            // One that does not enter the table, and one whose field name is written out.
            [&[0x01][..], &raw].concat(),
            [&[0x40, 10][..], AUTHORITY, &raw].concat(),
        ];
        for name in &names {
            let mut sent = [PREFACE, &frame(4, 0, 0, &[])].concat();
            sent.extend(get(1, name));
            // Looks like a request, and is not one.
            sent.extend(frame(0xee, 0, 0, &get(3, name)));
            sent.extend(get(3, if name[0] & 0x40 != 0 { &[0x80 | 62] } else { name }));
            for chunk_bytes in [1, 7, 1000] {
                let served = served(&sent, 2, chunk_bytes).await;
                assert_eq!(served, [("/".to_owned(), 0), ("/".to_owned(), 0)], "{name:x?} by {chunk_bytes}");
            }
        }
    }

    #[tokio::test]
    async fn a_request_of_http_1_may_begin_like_the_preface() {
        for chunk_bytes in [1, 1000] {
            assert_eq!(served(b"PUT /path HTTP/1.1\r\n\r\n", 1, chunk_bytes).await, [("/path".to_owned(), 0)]);
        }
    }

    /// Fields of all lengths and kinds other than `:authority` must pass through unchanged.
    #[test]
    fn other_fields_are_unchanged() {
        let mut random = Prng::new(7);
        let mut sent = PREFACE.to_vec();
        for _ in 0..2000 {
            let mut text = |longest| -> Vec<u8> {
                let length = random.below(longest) as usize;
                let head = match length {
                    0..127 => vec![length as u8],
                    127..255 => vec![0x7f, (length - 127) as u8],
                    _ => vec![0x7f, (length - 127) as u8 | 0x80, ((length - 127) >> 7) as u8],
                };
                [head, (0..length).map(|_| b'/').collect()].concat()
            };
            let fields = [
                vec![0x82, 0xff, 0x81, 0x03, 0x3f, 0xe1, 0x1f],
                [vec![0x40], text(30), text(3000)].concat(),
                [vec![0x7f, 0x80, 0x01], text(300)].concat(),
                [vec![0x04], text(300)].concat(),
                [vec![0x10], text(11), text(200)].concat(),
            ];
            let priority = [PRIORITY, 0][random.below(2) as usize];
            let before = if priority == 0 { vec![] } else { vec![1; 5] };
            sent.extend(frame(HEADERS, 4 | priority, 1, &[before, fields.concat()].concat()));
            sent.extend(frame(0, 0, 1, &[0x41, 5, b'h', b'o', b's', b't', b's']));
        }
        let mut frames = Frames::default();
        let mut passed = sent.clone();
        let mut rest = &mut passed[..];
        while !rest.is_empty() {
            let cut = rest.len().min(1 + random.below(400) as usize);
            let (now, later) = rest.split_at_mut(cut);
            frames.pass(now);
            rest = later;
        }
        assert!(passed == sent);
        let mut plain = b"PRI is no method\r\nHost: /\r\n".to_vec();
        Frames::default().pass(&mut plain);
        assert_eq!(plain, b"PRI is no method\r\nHost: /\r\n");
    }

    /// The client's dynamic table is full to the last byte, with `[::1]`, five letters in six bytes, as the oldest.
    #[tokio::test]
    async fn a_rewritten_authority_is_not_evicted_early() {
        let name = [0x41, 0x80 | 6, 0xff, 0xdd, 0xcb, 0x81, 0xff, 0xe7];
        let left = 4096 - (32 + AUTHORITY.len() + 5) - (32 + 1);
        let mut filling = vec![0x40, 1, b'a', 0x7f, (left - 127) as u8 | 0x80, ((left - 127) >> 7) as u8];
        filling.resize(filling.len() + left, b'b');
        let mut sent = [PREFACE, &frame(4, 0, 0, &[])].concat();
        sent.extend(get(1, &[&name[..], &filling].concat()));
        sent.extend(get(3, &[0x80 | 63, 0x80 | 62]));
        assert_eq!(served(&sent, 2, 1000).await, [("/".to_owned(), 1), ("/".to_owned(), 1)]);
    }
}
