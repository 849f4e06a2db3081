//! The encoding of a [`Query`] and its result, which are part of the read calls between members.
//!
//! Invariant: reading never panics, and accepts no more pairs or compares than a valid message can have. The layout is
//! in `docs/formats/remote-calls.md`.

use base::codec::{list_up_to, put_bytes};
use base::{Code, DecodeError, Reader, codec, put};

use crate::model::validate::TXN_OPS_TOTAL_MAX;
use crate::read::partial::{Compared, Found, PAGE_PAIRS_MAX, Page, Query};
use crate::read::range::stored_bytes;

codec!(enum Query {
    1 => Page { counts, bytes_max, range },
    2 => Compares(compares: list_up_to::<TXN_OPS_TOTAL_MAX, _>),
    3 => Keys(ranges: list_up_to::<TXN_OPS_TOTAL_MAX, _>),
});
codec!(enum Found {
    1 => Page(page),
    2 => Compares(results: list_up_to::<TXN_OPS_TOTAL_MAX, _>),
    3 => Keys(pages: list_up_to::<TXN_OPS_TOTAL_MAX, _>),
});

impl Code for Page {
    fn put(&self, out: &mut Vec<u8>) {
        out.reserve(self.kvs.iter().map(stored_bytes).sum());
        self.count.put(out);
        // No key is empty.
        put_bytes(out, self.next.as_deref().unwrap_or_default());
        self.kvs.put(out);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        Ok(Self {
            count: reader.read("key count")?,
            next: Some(reader.bytes("next key")?).filter(|key| !key.is_empty()),
            kvs: list_up_to::<PAGE_PAIRS_MAX, _>(reader, "pair count")?,
        })
    }
}

impl Code for Compared {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, [self.has_keys, self.holds]);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        reader.read(what).map(|[has_keys, holds]: [bool; 2]| Self { has_keys, holds })
    }
}
