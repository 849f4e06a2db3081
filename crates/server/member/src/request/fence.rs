//! Fencing: a write is executed only if KEY still exists with the create revision TOKEN.
//!
//! A client may have lost its lock without knowing it. It therefore sends the lock's key and its fencing token in the
//! metadata of a put, delete or transaction. They become a compare in the same transaction as the write, so nothing
//! that a former holder sends is executed after another client has acquired the lock. See `docs/locks.md`.
//!
//! ```text
//! sinew-fence: KEY=TOKEN            printable keys; the last "=" is the separator
//! sinew-fence-bin: KEY=TOKEN        arbitrary keys, in gRPC's binary encoding
//! ```
//!
//! Either may be given several times: all must hold.

use base::Revision;
use bytes::Bytes;
use mvcc::{Compare, CompareResult, CompareTarget, Need, Op, Right, Span, Txn};
use tonic::metadata::MetadataMap;

use crate::errors::{Denial, Error};

const TEXT: &str = "sinew-fence";
const BINARY: &str = "sinew-fence-bin";
/// The maximum number of fences in one request.
const FENCES_MAX: usize = 16;

/// The conditions that must hold for a request to be executed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Fences(Vec<Compare>);

impl Fences {
    /// The fences in a request's metadata; usually there are none.
    pub fn read(metadata: &MetadataMap) -> Result<Self, Error> {
        let mut fences = Vec::new();
        for value in metadata.get_all(TEXT) {
            fences.push(parse(value.as_encoded_bytes())?);
        }
        for value in metadata.get_all_bin(BINARY) {
            fences.push(parse(&value.to_bytes().map_err(|_| malformed())?)?);
        }
        if fences.len() > FENCES_MAX {
            return Err(Error::invalid(format!("sinew: more than {FENCES_MAX} fences in one request")));
        }
        Ok(Self(fences))
    }

    /// Whether the request has no fence.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The permissions that checking them takes.
    pub fn needs(&self) -> Vec<Need> {
        self.0.iter().map(|fence| Need::Keys(Right::Read, Span::Key(fence.key.clone()))).collect()
    }

    /// The transaction that executes `op` if all fences hold, and nothing otherwise.
    pub(crate) fn guard(&self, op: Op) -> Txn {
        Txn { compares: self.0.clone(), success: vec![op], failure: Vec::new() }
    }

    /// The error when a fence does not hold.
    pub(crate) fn lost(&self) -> Error {
        let held: Vec<_> = self
            .0
            .iter()
            .map(|fence| match fence.target {
                CompareTarget::CreateRevision(token) => format!("{}={}", fence.key.escape_ascii(), token.0),
                _ => unreachable!("fences compare create revisions"),
            })
            .collect();
        Denial::FenceLost(held.join(", ")).into()
    }
}

fn malformed() -> Error {
    Error::invalid("sinew: malformed fence, expected KEY=TOKEN; the token is the create revision of the key")
}

fn parse(text: &[u8]) -> Result<Compare, Error> {
    let at = text.iter().rposition(|byte| *byte == b'=').ok_or_else(malformed)?;
    let token = std::str::from_utf8(&text[at + 1..]).ok().and_then(|token| token.parse::<i64>().ok());
    // Zero would mean that the key must not exist, which makes no sense for a lock that is held.
    let token = token.filter(|token| *token > 0).ok_or_else(malformed)?;
    if at == 0 {
        return Err(malformed());
    }
    Ok(Compare {
        key: Bytes::copy_from_slice(&text[..at]),
        range_end: Bytes::new(),
        result: CompareResult::Equal,
        target: CompareTarget::CreateRevision(Revision(token)),
    })
}

#[cfg(test)]
mod tests {
    use tonic::Status;
    use tonic::metadata::MetadataValue;

    use super::*;

    fn fence(key: &'static [u8], token: i64) -> Compare {
        parse(&[key, b"=", token.to_string().as_bytes()].concat()).expect("well formed")
    }

    #[test]
    fn fences_are_read_from_both_kinds_of_metadata() {
        let mut metadata = MetadataMap::new();
        assert!(Fences::read(&metadata).expect("none").is_empty());
        metadata.append(TEXT, "lock/a=b=17".parse().expect("text"));
        metadata.append_bin(BINARY, MetadataValue::from_bytes(b"\0\xff=3"));
        let fences = Fences::read(&metadata).expect("two");
        assert_eq!(fences, Fences(vec![fence(b"lock/a=b", 17), fence(b"\0\xff", 3)]));
        let text = Status::from(fences.lost());
        assert!(text.message().contains("lock/a=b=17") && text.code() == tonic::Code::FailedPrecondition, "{text}");
    }

    #[test]
    fn a_malformed_fence_is_refused() {
        for wrong in ["", "key", "key=", "key=x", "key=0", "key=-1", "=5", "key=5 "] {
            assert!(parse(wrong.as_bytes()).is_err(), "{wrong:?}");
        }
    }
}
