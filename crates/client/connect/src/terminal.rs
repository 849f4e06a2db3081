//! Standard output and standard error, for text that others may have written.
//!
//! Invariant: a terminal receives no control character other than line feed and tab, so a key, a value or a server's
//! error cannot clear the screen, hide a line or set the clipboard. Pipes and files receive the exact bytes. A command
//! controls the terminal only through [`Stream::unescaped`] and progress bars, whose text must be [`printable`].

use std::fmt::{self, Write as _};
use std::io::{self, IsTerminal, Write};

/// A standard stream that escapes control characters if it is a terminal.
pub struct Stream {
    inner: Box<dyn Write + Send>,
    is_terminal: bool,
    /// The first bytes of a character, which the next write may complete.
    incomplete: Vec<u8>,
}

/// Standard output.
pub fn stdout() -> Stream {
    Stream::new(io::stdout())
}

/// Standard error.
pub fn stderr() -> Stream {
    Stream::new(io::stderr())
}

impl Stream {
    fn new(inner: impl Write + IsTerminal + Send + 'static) -> Self {
        Self { is_terminal: inner.is_terminal(), inner: Box::new(inner), incomplete: Vec::new() }
    }

    /// Whether the stream is a terminal.
    pub fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// The stream itself, for a command's own control sequences.
    pub fn unescaped(&mut self) -> &mut dyn Write {
        &mut self.inner
    }

    /// Writes the bytes of a character that was never completed.
    fn write_incomplete(&mut self) -> io::Result<()> {
        let mut text = String::new();
        push_escaped_bytes(&mut text, &std::mem::take(&mut self.incomplete));
        self.inner.write_all(text.as_bytes())
    }
}

/// Each call makes one write to the underlying stream, so the lines of several threads do not mix.
impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if !self.is_terminal {
            return self.inner.write_all(bytes);
        }
        let bytes = [&self.incomplete, bytes].concat();
        let (complete, incomplete) = split_incomplete(&bytes);
        self.incomplete = incomplete.to_vec();
        self.inner.write_all(printable_lines(complete).as_bytes())
    }

    fn write_fmt(&mut self, arguments: fmt::Arguments<'_>) -> io::Result<()> {
        self.write_all(fmt::format(arguments).as_bytes())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.write_incomplete()?;
        self.inner.flush()
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // If the terminal is closed, the error cannot be reported anywhere.
        let _ = self.write_incomplete();
    }
}

/// `text` on one line that is safe to print: control characters and bidirectional overrides are escaped.
pub fn printable(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    push_text(&mut out, text, is_control);
    out
}

/// Like [`printable`], but keeps line feeds and tabs. Bytes that are not UTF-8 are escaped too, because some terminals
/// take them for control characters.
pub fn printable_lines(bytes: &[u8]) -> String {
    escape_bytes(bytes, |character| is_control(character) && !matches!(character, '\n' | '\t'))
}

/// `bytes` as text, with Go's escapes for the characters that `needs_escape` selects and for what is not UTF-8.
pub fn escape_bytes(bytes: &[u8], needs_escape: fn(char) -> bool) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        push_text(&mut out, chunk.valid(), needs_escape);
        push_escaped_bytes(&mut out, chunk.invalid());
    }
    out
}

/// Whether a character changes what a terminal shows elsewhere.
fn is_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Splits off the end of `bytes` if it is the start of a character.
fn split_incomplete(bytes: &[u8]) -> (&[u8], &[u8]) {
    let end = bytes.utf8_chunks().last().map_or_default(|chunk| chunk.invalid());
    let is_incomplete = str::from_utf8(end).is_err_and(|error| error.error_len().is_none());
    if is_incomplete { bytes.split_at(bytes.len() - end.len()) } else { (bytes, &[]) }
}

fn push_text(out: &mut String, text: &str, needs_escape: fn(char) -> bool) {
    let mut plain_from = 0;
    for (at, character) in text.char_indices().filter(|(_, character)| needs_escape(*character)) {
        out.push_str(&text[plain_from..at]);
        push_escaped(out, character);
        plain_from = at + character.len_utf8();
    }
    out.push_str(&text[plain_from..]);
}

fn push_escaped(out: &mut String, character: char) {
    let code = u32::from(character);
    let written = match character {
        '"' | '\\' => write!(out, "\\{character}"),
        '\u{07}' => out.write_str("\\a"),
        '\u{08}' => out.write_str("\\b"),
        '\u{0c}' => out.write_str("\\f"),
        '\n' => out.write_str("\\n"),
        '\r' => out.write_str("\\r"),
        '\t' => out.write_str("\\t"),
        '\u{0b}' => out.write_str("\\v"),
        '\0'..='\u{7f}' => write!(out, "\\x{code:02x}"),
        '\u{80}'..='\u{ffff}' => write!(out, "\\u{code:04x}"),
        _ => write!(out, "\\U{code:08x}"),
    };
    written.expect("writing to a String cannot fail");
}

fn push_escaped_bytes(out: &mut String, bytes: &[u8]) {
    for byte in bytes {
        write!(out, "\\x{byte:02x}").expect("writing to a String cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    /// Checks what the reader receives, for every size of the writes.
    fn check(is_terminal: bool, bytes: &[u8], expected: &[u8]) {
        for size in 1..=bytes.len() {
            let (mut reader, writer) = io::pipe().unwrap();
            let mut stream = Stream { inner: Box::new(writer), is_terminal, incomplete: Vec::new() };
            for part in bytes.chunks(size) {
                stream.write_all(part).unwrap();
            }
            drop(stream);
            let mut received = Vec::new();
            reader.read_to_end(&mut received).unwrap();
            assert_eq!(received.escape_ascii().to_string(), expected.escape_ascii().to_string(), "size {size}");
        }
    }

    #[test]
    fn a_terminal_receives_no_control_characters() {
        check(true, b"\x1b]0;title\x07\x1b[2J\r\x08\0\x7f", br"\x1b]0;title\a\x1b[2J\r\b\x00\x7f");
        check(true, "\u{9b}2J\u{202e}\u{2066}".as_bytes(), br"\u009b2J\u202e\u2066");
    }

    #[test]
    fn a_terminal_receives_other_text_unchanged() {
        let text = "a\tb\n\"\\ e\u{301} 日本 👩\u{200d}💻".as_bytes();
        check(true, text, text);
    }

    #[test]
    fn a_terminal_receives_only_utf8() {
        check(true, b"\x9b2J\xff\xe6\x97a\xe6\x97", br"\x9b2J\xff\xe6\x97a\xe6\x97");
    }

    #[test]
    fn a_pipe_receives_the_exact_bytes() {
        let bytes = b"\x1b[2J\r\n\x9b\xe6\x97";
        check(false, bytes, bytes);
    }

    #[test]
    fn printable_text_has_one_line() {
        assert_eq!(printable("a\n\t\"\x1b"), r#"a\n\t"\x1b"#);
    }
}
