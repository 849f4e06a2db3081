//! The text of a transaction, line by line.
//!
//! Invariant: no more is read than the largest request can take as text, so endless input cannot exhaust memory.

use std::io::{BufRead as _, BufReader, IsTerminal as _, Read, stdin};

use base::limits::REQUEST_BYTES_CEILING;
use connect::Failure;

/// Bytes of the text of one transaction. An escaped byte takes four.
const TEXT_BYTES_MAX: usize = 4 * REQUEST_BYTES_CEILING;
/// Lines of one section, or writes of `txn begin`. Servers accept far fewer unless `--max-txn-ops` is raised.
const OPERATIONS_MAX: usize = 100_000;

/// Reads lines of UTF-8, without the byte order mark that may precede the first.
pub(crate) struct Lines<R> {
    input: BufReader<R>,
    bytes_left: usize,
    /// The number of the line that was read last.
    pub(crate) number: usize,
}

impl<R: Read> Lines<R> {
    pub(crate) fn new(input: R) -> Self {
        Self { input: BufReader::new(input), bytes_left: TEXT_BYTES_MAX, number: 0 }
    }

    /// The next line with its line break, if it has one. `None` at the end of the input.
    pub(crate) fn read(&mut self) -> Result<Option<String>, Failure> {
        let mut line = Vec::new();
        let count = (&mut self.input).take(self.bytes_left as u64 + 1).read_until(b'\n', &mut line)?;
        self.bytes_left = self.bytes_left.checked_sub(count).ok_or_else(|| {
            let limit = TEXT_BYTES_MAX >> 20;
            Failure::Usage(format!("the transaction exceeds the limit of {limit} MiB of text; nothing was written"))
        })?;
        self.number += 1;
        let number = self.number;
        let line = str::from_utf8(&line).map_err(|_| {
            Failure::Usage(format!(
                "line {number} is not UTF-8: save the file as UTF-8, and write other bytes like \"\\xff\"; nothing \
                 was written"
            ))
        })?;
        let line = if number == 1 { line.trim_prefix('\u{feff}') } else { line };
        Ok((count > 0).then(|| line.to_owned()))
    }

    /// Whether more input has been received already. What is typed ahead on a terminal belongs to the shell.
    pub(crate) fn has_received(&self) -> bool {
        !self.input.buffer().is_empty()
            || !stdin().is_terminal() && rustix::io::ioctl_fionread(stdin()).is_ok_and(|bytes| bytes > 0)
    }

    /// The number of the next line that is not blank, if it has begun to arrive. It never waits for input.
    pub(crate) fn next_received(mut self) -> Result<Option<usize>, Failure> {
        while self.bytes_left > 0 && self.has_received() {
            let Some(&byte) = self.input.fill_buf()?.first() else { break };
            if !byte.is_ascii_whitespace() {
                return Ok(Some(self.number + 1));
            }
            self.number += usize::from(byte == b'\n');
            self.bytes_left -= 1;
            self.input.consume(1);
        }
        Ok(None)
    }
}

/// Rejects more operations than the limit.
pub(crate) fn check_count(operations: usize) -> Result<(), Failure> {
    match operations <= OPERATIONS_MAX {
        true => Ok(()),
        false => Err(Failure::Usage(format!(
            "the transaction exceeds the limit of {OPERATIONS_MAX} operations; nothing was written"
        ))),
    }
}
