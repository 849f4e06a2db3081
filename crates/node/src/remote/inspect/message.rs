//! The bodies of inspection calls and of their replies.
//!
//! Invariant: decoding never panics, and allocates in proportion to its input. The layout is in
//! `docs/formats/inspection.md`.

use base::codec::{put_bytes, put_varint, put_varint_signed};
use base::{DecodeError, Reader, Revision};
use bytes::Bytes;
use mvcc::Sampled;

const HASH: u8 = 1;
const REVISIONS: u8 = 2;
const SAMPLE: u8 = 3;
const FLOOR: u8 = 4;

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
        let mut out = Vec::new();
        match self {
            Self::Hash { floor, revision } => {
                out.push(HASH);
                put_varint_signed(&mut out, floor.0);
                put_varint_signed(&mut out, revision.0);
            }
            Self::Revisions { through, limit } => {
                out.push(REVISIONS);
                put_varint_signed(&mut out, through.0);
                put_varint(&mut out, *limit as u64);
            }
            Self::Sample { parts, candidates } => {
                out.push(SAMPLE);
                put_varint(&mut out, *parts as u64);
                write_list(&mut out, candidates, |out, key| put_bytes(out, key));
            }
        }
        out.into()
    }

    pub(super) fn decode(input: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(input);
        let query = match reader.u8("inspection kind")? {
            HASH => Self::Hash { floor: read_revision(&mut reader)?, revision: read_revision(&mut reader)? },
            REVISIONS => Self::Revisions { through: read_revision(&mut reader)?, limit: read_size(&mut reader)? },
            SAMPLE => Self::Sample {
                parts: read_size(&mut reader)?,
                candidates: reader.list(|reader| reader.bytes("candidate key"))?,
            },
            _ => return Err(reader.error("inspection kind")),
        };
        reader.finish("end of inspection")?;
        Ok(query)
    }
}

pub(super) fn encode_findings(findings: &[Finding]) -> Bytes {
    let mut out = Vec::new();
    write_list(&mut out, findings, write_finding);
    out.into()
}

pub(super) fn decode_findings(input: Bytes) -> Result<Vec<Finding>, DecodeError> {
    let mut reader = Reader::new(input);
    let findings = reader.list(read_finding)?;
    reader.finish("end of findings")?;
    Ok(findings)
}

fn write_finding(out: &mut Vec<u8>, finding: &Finding) {
    match finding {
        Finding::Hash(hash) => {
            out.push(HASH);
            put_varint(out, u64::from(*hash));
        }
        Finding::Floor(floor) => {
            out.push(FLOOR);
            put_varint_signed(out, floor.0);
        }
        Finding::Revisions { revisions, more } => {
            out.extend([REVISIONS, u8::from(*more)]);
            write_list(out, revisions, |out, revision| put_varint_signed(out, revision.0));
        }
        Finding::Sample(sample) => {
            out.push(SAMPLE);
            write_list(out, sample, |out, sampled| {
                put_bytes(out, &sampled.key);
                put_varint(out, sampled.bytes);
                put_varint(out, sampled.stands_for);
            });
        }
    }
}

fn read_finding(reader: &mut Reader) -> Result<Finding, DecodeError> {
    match reader.u8("finding kind")? {
        HASH => u32::try_from(reader.varint("hash")?).map(Finding::Hash).map_err(|_| reader.error("hash")),
        FLOOR => read_revision(reader).map(Finding::Floor),
        REVISIONS => match reader.u8("page flags")? {
            more @ (0 | 1) => Ok(Finding::Revisions { more: more == 1, revisions: reader.list(read_revision)? }),
            _ => Err(reader.error("page flags")),
        },
        SAMPLE => reader.list(read_sampled).map(Finding::Sample),
        _ => Err(reader.error("finding kind")),
    }
}

fn read_sampled(reader: &mut Reader) -> Result<Sampled, DecodeError> {
    Ok(Sampled {
        key: reader.bytes("sampled key")?,
        bytes: reader.varint("size of a pair")?,
        stands_for: reader.varint("weight of a key")?,
    })
}

fn read_revision(reader: &mut Reader) -> Result<Revision, DecodeError> {
    reader.varint_signed("revision").map(Revision)
}

fn read_size(reader: &mut Reader) -> Result<usize, DecodeError> {
    usize::try_from(reader.varint("size")?).ok().filter(|size| *size > 0).ok_or_else(|| reader.error("size"))
}

fn write_list<T>(out: &mut Vec<u8>, items: &[T], write: fn(&mut Vec<u8>, &T)) {
    put_varint(out, items.len() as u64);
    items.iter().for_each(|item| write(out, item));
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
