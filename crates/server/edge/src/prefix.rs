//! The keys that an edge copies, and whether a request stays within them.

use bytes::Bytes;
use mvcc::{Need, Span, end_of_prefix};

/// The smallest key; as the end of a range, no end.
const ZERO: Bytes = Bytes::from_static(&[0]);

/// All keys that begin with some bytes.
#[derive(Debug, Clone)]
pub(crate) struct Prefix {
    bytes: Bytes,
    /// The first key after them, if there is one.
    end: Option<Bytes>,
}

impl Prefix {
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self { end: Some(end_of_prefix(&bytes)).filter(|end| *end != ZERO), bytes }
    }

    /// The `key` and `range_end` of a request for exactly these keys.
    pub(crate) fn range(&self) -> (Bytes, Bytes) {
        (if self.bytes.is_empty() { ZERO } else { self.bytes.clone() }, self.end.clone().unwrap_or(ZERO))
    }

    /// Exactly these keys.
    pub(crate) fn span(&self) -> Span {
        let (key, range_end) = self.range();
        Span::new(&key, &range_end)
    }

    /// Whether no key of `span` is outside the prefix.
    pub(crate) fn covers(&self, span: &Span) -> bool {
        match span {
            Span::Key(key) => key.starts_with(&self.bytes),
            Span::Range(from, to) => *from >= self.bytes && self.end.as_ref().is_none_or(|end| to <= end),
            Span::From(from) => *from >= self.bytes && self.end.is_none(),
        }
    }

    /// Whether a request with these needs names only keys of the prefix.
    pub(crate) fn covers_all(&self, needs: &[Need]) -> bool {
        spans(needs).all(|span| self.covers(span))
    }

    /// Whether a request with these needs names any key of the prefix.
    pub(crate) fn overlaps_any(&self, needs: &[Need]) -> bool {
        spans(needs).any(|span| mvcc::prefix_overlaps(&self.bytes, span))
    }
}

fn spans(needs: &[Need]) -> impl Iterator<Item = &Span> {
    needs.iter().filter_map(|need| if let Need::Keys(_, span) = need { Some(span) } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn covers(prefix: &'static [u8], key: &'static [u8], range_end: &'static [u8]) -> bool {
        Prefix::new(prefix.into()).covers(&Span::new(&key.into(), &range_end.into()))
    }

    #[test]
    fn a_span_is_covered_only_if_none_of_its_keys_is_outside() {
        assert!(covers(b"a/", b"a/", b"") && covers(b"a/", b"a/x", b"") && covers(b"a/", b"a/", b"a0"));
        assert!(!covers(b"a/", b"a", b"") && !covers(b"a/", b"a0", b""));
        assert!(!covers(b"a/", b"a", b"a0") && !covers(b"a/", b"a/", b"a0\0") && !covers(b"a/", b"a/", b"\0"));
        assert!(covers(b"", b"\0", b"\0") && covers(b"", b"a", b"b"));
        assert!(covers(b"\xff", b"\xff", b"\0") && !covers(b"\xff", b"\xfe", b"\0"));
    }

    #[test]
    fn its_own_range_is_covered() {
        for bytes in [&b""[..], b"\0", b"a/", b"a\xff", b"\xff\xff"] {
            let prefix = Prefix::new(bytes.into());
            assert!(prefix.covers(&prefix.span()), "{prefix:?}");
        }
    }
}
