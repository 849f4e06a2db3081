//! A buffer in which rows are encoded. Small rows that end with their batch share an allocation with others.
//!
//! Invariant: sharing has no effect but on memory. A shared row keeps a whole chunk allocated, so a row that is kept
//! for longer, as in an event, must not share.

use std::cell::{Cell, RefCell};

use bytes::{Bytes, BytesMut};

const CHUNK_BYTES: usize = 32 * 1024;
/// Copying more than this costs more than an allocation of its own.
const SHARED_BYTES_MAX: usize = 2048;

thread_local! {
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    static CHUNK: RefCell<BytesMut> = RefCell::default();
}

/// An empty buffer, to be passed to [`share`].
pub(crate) fn with_capacity(bytes: usize) -> Vec<u8> {
    let mut buffer = SPARE.take();
    buffer.reserve(bytes);
    buffer
}

/// The bytes that `write` appends to an empty buffer.
pub(crate) fn encode(write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut buffer = with_capacity(0);
    write(&mut buffer);
    share(buffer)
}

/// Returns the contents of a buffer, and keeps it for the next rows if it is small.
pub(crate) fn share(mut buffer: Vec<u8>) -> Bytes {
    if buffer.len() > SHARED_BYTES_MAX {
        return buffer.into();
    }
    let shared = CHUNK.with_borrow_mut(|chunk| {
        if chunk.capacity() < buffer.len() {
            *chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }
        chunk.extend_from_slice(&buffer);
        chunk.split().freeze()
    });
    buffer.clear();
    buffer.shrink_to(2 * SHARED_BYTES_MAX);
    SPARE.set(buffer);
    shared
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_keep_their_contents_across_chunks() {
        let contents = (0..200u8).map(|number| vec![number; usize::from(number) * 20]);
        let encode = |content: Vec<u8>| {
            let mut buffer = with_capacity(1);
            buffer.extend(content);
            share(buffer)
        };
        let rows: Vec<_> = contents.clone().map(encode).collect();
        assert!(rows.into_iter().eq(contents));
    }
}
