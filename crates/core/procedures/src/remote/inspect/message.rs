//! The bodies of inspection calls and of their replies.
//!
//! Invariant: decoding never panics, and allocates in proportion to its input. The layout is in
//! `docs/formats/remote-calls.md`.

use base::codec::put_slice;
use base::{DecodeError, Reader, Revision, codec};
use bytes::Bytes;
use mvcc::Sampled;

/// What a holder is to find out about each partition of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Query {
    /// The hash of a part of the history.
    Hash {
        /// The first revision.
        floor: Revision,
        /// The last revision.
        revision: Revision,
    },
    /// The newest revisions that have events.
    Revisions {
        /// The highest revision to return.
        through: Revision,
        /// The size of a page.
        limit: usize,
    },
    /// A sample of the keys.
    Sample {
        /// The number of partitions that share the budget of the sample.
        parts: usize,
        /// Keys whose sizes are wanted even if they are not sampled.
        candidates: Vec<Bytes>,
    },
}

/// The result of a [`Query`] on one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// The requested hash.
    Hash(u32),
    /// Nothing was hashed, because the replica has this compaction floor, which is above the requested one.
    Floor(Revision),
    /// A page of revisions.
    Revisions {
        /// In descending order.
        revisions: Vec<Revision>,
        /// Whether there are older ones.
        more: bool,
    },
    /// The sampled keys, and the candidates that exist. A candidate represents no key.
    Sample(Vec<Sampled>),
}

impl Query {
    pub(super) fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        codec::decode(input, "end of inspection")
    }
}

pub(super) fn encode_findings(findings: &[Finding]) -> Bytes {
    let mut out = Vec::new();
    put_slice(&mut out, findings);
    out.into()
}

pub(super) fn decode_findings(input: Bytes) -> Result<Vec<Finding>, DecodeError> {
    codec::decode(input, "findings")
}

codec!(enum Query {
    1 => Hash { floor, revision },
    2 => Revisions { through, limit: read_size },
    3 => Sample { parts: read_size, candidates },
});
codec!(enum Finding {
    1 => Hash(hash),
    2 => Revisions { more, revisions },
    3 => Sample(sample),
    4 => Floor(floor),
});

fn read_size(reader: &mut Reader, what: &'static str) -> Result<usize, DecodeError> {
    reader.read_if(what, |size| *size > 0)
}

#[cfg(test)]
mod tests {
    use fuzz::Fuzz;

    use super::*;

    const FINDINGS: &[u8] = b"\x04\x01\x81\x01\x04\x06\x02\x01\x02\x0a\x04\x03\x01\x01k\x09\x02";

    fn queries() -> [(Query, &'static [u8]); 3] {
        [
            (Query::Hash { floor: Revision(-1), revision: Revision(5) }, b"\x01\x01\x0a"),
            (Query::Revisions { through: Revision(5), limit: 128 }, b"\x02\x0a\x80\x01"),
            (Query::Sample { parts: 4, candidates: vec!["k".into()] }, b"\x03\x04\x01\x01k"),
        ]
    }

    #[test]
    fn messages_have_these_bytes() {
        for (query, bytes) in queries() {
            assert_eq!(query.encode(), bytes);
            assert_eq!(Query::decode(Bytes::from_static(bytes)), Ok(query));
        }
        let findings = vec![
            Finding::Hash(129),
            Finding::Floor(Revision(3)),
            Finding::Revisions { revisions: vec![Revision(5), Revision(2)], more: true },
            Finding::Sample(vec![Sampled { key: "k".into(), bytes: 9, stands_for: 2 }]),
        ];
        assert_eq!(encode_findings(&findings), FINDINGS);
        assert_eq!(decode_findings(Bytes::from_static(FINDINGS)), Ok(findings));
        assert!(Query::decode(Bytes::from_static(b"\x03\0\0")).is_err(), "a sample of no partitions");
    }

    #[test]
    fn damaged_messages_are_rejected_or_survive_a_round_trip() {
        let corpus = queries().map(|(_, bytes)| bytes).into_iter().chain([FINDINGS]);
        corpus.fold(Fuzz::new("inspection", env!("CARGO_MANIFEST_DIR")), Fuzz::seed).run(|input| {
            if let Ok(query) = Query::decode(Bytes::copy_from_slice(input)) {
                assert_eq!(Query::decode(query.encode()), Ok(query));
            }
            if let Ok(findings) = decode_findings(Bytes::copy_from_slice(input)) {
                assert_eq!(decode_findings(encode_findings(&findings)), Ok(findings));
            }
        });
    }
}
