//! The request for a page of a snapshot, the page, and their encoding (docs/formats/remote-calls.md).
//!
//! Invariant: decoding never panics, and allocates in proportion to its input.

use std::ops::Bound;

use base::limits::SNAPSHOT_CHUNK_BYTES;
use base::{DecodeError, Fault, Reader, Revision, codec, put};
use bytes::Bytes;
use mvcc::View;
use mvcc::partial::{LARGE_PAGE_BYTES_MAX, PAGE_PAIRS_MAX};

use crate::remote::page_size::LargePage;

/// Rows of a snapshot in ascending order: the key and the value of each.
pub type Rows = Vec<(Bytes, Bytes)>;

/// Requests the next rows of the call's partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Request {
    /// Distinguishes concurrent downloads, so that one does not release the pin of another.
    pub(super) download: u64,
    pub(super) revision: Revision,
    /// The key of the last row received; empty at first.
    pub(super) after: Bytes,
    /// The page ends with the row that reaches this size. With 0, the request only renews the pin.
    pub(super) page_bytes: usize,
}

/// Consecutive rows of a view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Page {
    pub(super) rows: Rows,
    pub(super) is_last: bool,
}

/// See [`crate::remote::large_page`].
pub(crate) fn large_page(body: &Bytes) -> Option<LargePage> {
    let mut request = Request::decode(body.clone()).ok()?;
    let bytes = std::mem::replace(&mut request.page_bytes, SNAPSHOT_CHUNK_BYTES).min(LARGE_PAGE_BYTES_MAX);
    (bytes > SNAPSHOT_CHUNK_BYTES).then(|| LargePage { bytes, usual_body: request.encode() })
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = self.download.to_le_bytes().to_vec();
        put!(&mut out, self.revision, self.after, self.page_bytes);
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(input);
        let (download, revision) = (reader.u64("download")?, reader.read("revision")?);
        let (after, page_bytes) = (reader.read("last row key")?, reader.read("page size")?);
        reader.finish("end of request")?;
        Ok(Self { download, revision, after, page_bytes })
    }
}

impl Page {
    /// Reads the rows that follow the row key `after`, as [`Request`] describes, within the limits of a page.
    pub(super) fn read(view: &dyn View, after: Bytes, page_bytes: usize) -> Result<Self, Fault> {
        let (mut rows, mut bytes_left) = (Rows::new(), page_bytes.min(LARGE_PAGE_BYTES_MAX));
        for row in view.scan(Bound::Excluded(after), Bound::Unbounded) {
            let (key, value) = row?;
            if bytes_left == 0 || rows.len() == PAGE_PAIRS_MAX {
                return Ok(Self { rows, is_last: false });
            }
            bytes_left = bytes_left.saturating_sub(key.len() + value.len());
            rows.push((key, value));
        }
        Ok(Self { rows, is_last: true })
    }

    pub(super) fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        codec::decode(input, "end of page")
    }
}

codec!(struct Page { is_last, rows });

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: &[u8] = b"\x07\0\0\0\0\0\0\0\xd8\x04\x02ca\x80\x01";
    const PAGE: &[u8] = b"\x01\x02\x02ca\x01v\x02cb\0";

    fn check<T: PartialEq + std::fmt::Debug>(
        value: T,
        golden: &'static [u8],
        encode: fn(&T) -> Bytes,
        decode: fn(Bytes) -> Result<T, DecodeError>,
    ) {
        assert_eq!(encode(&value), golden);
        assert!((0..golden.len()).all(|end| decode(Bytes::from_static(&golden[..end])).is_err()), "{value:?}");
        assert!(decode([golden, &[0]].concat().into()).is_err(), "{value:?}");
        assert_eq!(decode(Bytes::from_static(golden)), Ok(value));
    }

    #[test]
    fn golden_bytes_and_nothing_shorter_or_longer_is_accepted() {
        let request = Request { download: 7, revision: Revision(300), after: "ca".into(), page_bytes: 128 };
        check(request, REQUEST, Request::encode, Request::decode);
        let page = Page { rows: vec![("ca".into(), "v".into()), ("cb".into(), "".into())], is_last: true };
        check(page, PAGE, Page::encode, Page::decode);
    }

    #[test]
    fn damaged_input_is_decoded_or_rejected() {
        fuzz::Fuzz::new("remote_snapshots", env!("CARGO_MANIFEST_DIR")).seed(REQUEST).seed(PAGE).run(|input| {
            if let Ok(request) = Request::decode(Bytes::copy_from_slice(input)) {
                assert_eq!(Request::decode(request.encode()), Ok(request));
            }
            if let Ok(page) = Page::decode(Bytes::copy_from_slice(input)) {
                assert_eq!(Page::decode(page.encode()), Ok(page));
            }
        });
    }
}
