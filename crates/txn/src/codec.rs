//! Encoding of log entries, messages and state rows.
//!
//! Invariant: decoding rejects every value that [`Txn::new`] and the protocol cannot produce. The formats are described
//! in `docs/formats/txn.md`.

use base::codec::{put_bytes, put_varint, put_varint_signed};
use base::{DecodeError, GroupId, NodeId, Reader, Revision};
use bytes::Bytes;

use crate::entry::{Answer, Entry, Message, Prepare};
use crate::footprint::{Footprint, Span};
use crate::record::{Attempt, Decision, Outcome, Progress, Record, Vote};
use crate::transaction::{Age, Groups, Txn, TxnId};

/// The first byte of every top-level value.
const VERSION: u8 = 1;
/// The initial capacity for an encoded value. Growing it from nothing would cost more than the encoding.
const USUAL_BYTES: usize = 512;

/// A type with a binary encoding.
pub(crate) trait Code: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn read(from: &mut Reader) -> Result<Self, DecodeError>;
}

/// Implements `encode` and `decode` for top-level values.
macro_rules! whole {
    ($($name:ident, $what:literal;)+) => {
        $(impl $name {
            /// Encodes the value.
            #[must_use]
            pub fn encode(&self) -> Vec<u8> {
                let mut out = Vec::with_capacity(USUAL_BYTES);
out.push(VERSION);
                self.put(&mut out);
                out
            }

            /// Decodes a value that fills `bytes`.
            ///
            /// # Errors
            /// The input is malformed.
            pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
                let mut reader = Reader::new(bytes);
                if reader.u8("version of a transaction's bytes")? != VERSION {
                    return Err(reader.error("version of a transaction's bytes"));
                }
                let value = Self::read(&mut reader)?;
                reader.finish($what)?;
                Ok(value)
            }
        })+
    };
}

whole! {
    Entry, "end of a transaction's entry";
    Message, "end of a transaction's message";
    Record, "end of a transaction's record";
    Decision, "end of a decision record";
}

/// Encodes a struct as the sequence of its fields.
macro_rules! fields {
    ($($name:ident { $($field:ident),+ })+) => {
        $(impl Code for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)+
            }

            fn read(from: &mut Reader) -> Result<Self, DecodeError> {
                $(let $field = Code::read(from)?;)+
                Ok(Self { $($field),+ })
            }
        })+
    };
}

fields! {
    TxnId { node, number }
    Age { begin, id }
    Attempt { round, by }
    Vote { revision, evaluation }
    Footprint { shared, exclusive }
    Prepare { txn, footprint, operations }
    Record { txn, vote, progress }
    Decision { txn, promised, accepted, is_late }
}

/// Encodes an enum as a tag byte followed by the variant's fields.
macro_rules! variants {
    ($($name:ident, $what:literal {
        $($number:literal = $variant:ident $(($($part:ident),+))? $({$($field:ident),+})?,)+
    })+) => {
        $(impl Code for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $(($($part),+))? $({$($field),+})? => {
                        out.push($number);
                        $($($part.put(out);)+)?
                        $($($field.put(out);)+)?
                    })+
                }
            }

            fn read(from: &mut Reader) -> Result<Self, DecodeError> {
                Ok(match from.u8($what)? {
                    $($number => {
                        $($(let $part = Code::read(from)?;)+)?
                        $($(let $field = Code::read(from)?;)+)?
                        Self::$variant $(($($part),+))? $({$($field),+})?
                    })+
                    _ => return Err(from.error($what)),
                })
            }
        })+
    };
}

variants! {
    Entry, "kind of a transaction's entry" {
        1 = Prepare(part),
        2 = Finish(txn, outcome),
        3 = Veto(txn),
        4 = Promise(txn, attempt),
        5 = Accept(txn, attempt, outcome, is_late),
        6 = Forget(ids),
    }
    Message, "kind of a transaction's message" {
        1 = Propose(group, entry),
        2 = Inquire(group, txn),
        3 = Answer(group, id, answer),
    }
    Answer, "kind of a group's answer" {
        1 = Prepared(vote),
        2 = Refused { is_late },
        3 = Promised { attempt, accepted, is_late },
        4 = Accepted(attempt),
        5 = Outbid { attempt, promised },
        6 = Closed(outcome),
    }
    Outcome, "outcome of a transaction" {
        1 = Committed { revision, branch },
        2 = Aborted,
    }
    Progress, "progress of a transaction" {
        1 = Open { footprint, operations },
        2 = Closed(outcome),
    }
    Span, "kind of a span" {
        1 = Key(key),
        2 = Range(from_key, end),
    }
}

impl Code for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, *self);
    }

    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        from.varint("number in a transaction")
    }
}

impl Code for NodeId {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        Code::read(from).map(Self)
    }
}

impl Code for GroupId {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }

    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        Code::read(from).map(Self)
    }
}

impl Code for Revision {
    fn put(&self, out: &mut Vec<u8>) {
        put_varint_signed(out, self.0);
    }

    /// Accepts only revisions that the revision oracle can have issued.
    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        let what = "revision in a transaction";
        from.varint_signed(what)
            .and_then(|revision| if revision < 0 { Err(from.error(what)) } else { Ok(Self(revision)) })
    }
}

impl Code for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        match from.u8("flag of a transaction")? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(from.error("flag of a transaction")),
        }
    }
}

impl Code for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(out, self);
    }

    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        from.bytes("bytes in a transaction")
    }
}

impl<T: Code> Code for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        if bool::read(from)? { T::read(from).map(Some) } else { Ok(None) }
    }
}

pub(crate) fn put_list<T: Code>(list: &[T], out: &mut Vec<u8>) {
    (list.len() as u64).put(out);
    list.iter().for_each(|value| value.put(out));
}

impl<T: Code> Code for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        put_list(self, out);
    }

    /// Does not preallocate for the claimed length, which may be corrupt.
    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        let count = u64::read(from)?;
        (0..count).map(|_| T::read(from)).collect()
    }
}

impl Code for Groups {
    fn put(&self, out: &mut Vec<u8>) {
        put_list(self, out);
    }

    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        let count = u64::read(from)?;
        (0..count).map(|_| GroupId::read(from)).collect()
    }
}

impl<A: Code, B: Code> Code for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        Ok((A::read(from)?, B::read(from)?))
    }
}

impl Code for Txn {
    fn put(&self, out: &mut Vec<u8>) {
        self.id.put(out);
        self.begin.put(out);
        self.age.put(out);
        put_list(self.participants(), out);
        put_list(self.acceptors(), out);
    }

    fn read(from: &mut Reader) -> Result<Self, DecodeError> {
        let (id, begin, age) = (Code::read(from)?, Code::read(from)?, Code::read(from)?);
        let (participants, acceptors) = (Code::read(from)?, Code::read(from)?);
        Self::from_parts(id, begin, age, participants, acceptors).ok_or_else(|| from.error("groups of a transaction"))
    }
}

#[cfg(test)]
mod tests {
    use fuzz::Fuzz;

    use super::*;
    use crate::CommitProtocol;

    fn txn(protocol: CommitProtocol) -> Txn {
        let id = TxnId { node: NodeId(1), number: 7 };
        let partitions = [GroupId(1), GroupId(2), GroupId(3)];
        Txn::new(id, Revision(5), [GroupId(2), GroupId(1)], protocol, &partitions).unwrap()
    }

    fn prepare() -> Prepare {
        let shared = vec![Span::Range("a".into(), Some("c".into())), Span::Range("x".into(), None)];
        let footprint = Footprint { shared, exclusive: vec![Span::Key("b".into())] };
        Prepare { txn: txn(CommitProtocol::TwoPhase), footprint, operations: "do".into() }
    }

    fn committed() -> Outcome {
        Outcome::Committed { revision: Revision(9), branch: "\u{1}".into() }
    }

    const ATTEMPT: Attempt = Attempt { round: 2, by: TxnId { node: NodeId(3), number: 4 } };

    fn entries() -> Vec<Entry> {
        let txn = || txn(CommitProtocol::ThreePhase);
        vec![
            Entry::Prepare(prepare()),
            Entry::Finish(txn(), Outcome::Aborted),
            Entry::Veto(txn()),
            Entry::Promise(txn(), ATTEMPT),
            Entry::Accept(txn(), ATTEMPT, committed(), true),
            Entry::Forget(vec![txn().id]),
        ]
    }

    fn messages() -> Vec<Message> {
        let vote = Vote { revision: Revision(8), evaluation: "found".into() };
        let promised = Answer::Promised { attempt: ATTEMPT, accepted: Some((ATTEMPT, committed())), is_late: false };
        let answers = [
            Answer::Prepared(vote),
            Answer::Refused { is_late: true },
            promised,
            Answer::Accepted(ATTEMPT),
            Answer::Outbid { attempt: ATTEMPT, promised: ATTEMPT },
            Answer::Closed(None),
        ];
        let answers = answers.into_iter().map(|answer| Message::Answer(GroupId(2), TxnId::default(), answer));
        let entries = entries().into_iter().map(|entry| Message::Propose(GroupId(2), entry));
        answers.chain(entries).chain([Message::Inquire(GroupId(1), txn(CommitProtocol::Parallel))]).collect()
    }

    fn records() -> Vec<Record> {
        let vote = Some(Vote { revision: Revision(8), evaluation: Bytes::new() });
        let Prepare { txn, footprint, operations } = prepare();
        vec![
            Record { txn: txn.clone(), vote: vote.clone(), progress: Progress::Open { footprint, operations } },
            Record { txn: txn.clone(), vote, progress: Progress::Closed(committed()) },
            Record { txn, vote: None, progress: Progress::Closed(Outcome::Aborted) },
        ]
    }

    fn decision() -> Decision {
        let accepted = Some((ATTEMPT, committed()));
        Decision { txn: txn(CommitProtocol::ThreePhase), promised: ATTEMPT, accepted, is_late: true }
    }

    #[test]
    fn everything_is_read_as_it_was_written() {
        for entry in entries() {
            assert_eq!(Entry::decode(entry.encode().into()), Ok(entry));
        }
        for message in messages() {
            assert_eq!(Message::decode(message.encode().into()), Ok(message));
        }
        for record in records() {
            assert_eq!(Record::decode(record.encode().into()), Ok(record));
        }
        assert_eq!(Decision::decode(decision().encode().into()), Ok(decision()));
    }

    #[test]
    fn bytes_stay_as_they_are() {
        #[rustfmt::skip]
        let prepare = [
            1, 1, // version, Prepare
            1, 7, 10, 10, 1, 7, // n1/7, began at 5; the same is its age
            2, 1, 2, 1, 1, // participants 1 and 2, acceptor 1
            2, 2, 1, b'a', 1, 1, b'c', 2, 1, b'x', 0, // reads from a to c, and from x on
            1, 1, 1, b'b', // writes b
            2, b'd', b'o',
        ];
        assert_eq!(entries()[0].encode(), prepare);
        #[rustfmt::skip]
        let accept = [
            1, 5, // version, Accept
            1, 7, 10, 10, 1, 7, 2, 1, 2, 3, 1, 2, 3,
            2, 3, 4, // the second round, by n3/4
            1, 18, 1, 1, // committed at 9
            1, // late
        ];
        assert_eq!(entries()[4].encode(), accept);
    }

    #[test]
    fn groups_that_no_transaction_has_are_refused() {
        let veto = |groups: &[u8]| Entry::decode([&[1, 3, 1, 7, 10, 10, 1, 7], groups].concat().into());
        assert!(veto(&[2, 1, 2, 1, 1]).is_ok());
        for groups in [&[2, 2, 1, 0][..], &[2, 1, 1, 0], &[0, 0], &[1, 1, 2, 1, 2], &[1, 1, 3, 1, 2, 2]] {
            assert!(veto(groups).is_err(), "{groups:?}");
        }
    }

    /// Whatever decodes can be encoded again.
    #[test]
    fn damaged_bytes_are_refused_or_mean_something() {
        let seeded = |name, inputs: Vec<Vec<u8>>| {
            inputs.into_iter().fold(Fuzz::new(name, env!("CARGO_MANIFEST_DIR")), Fuzz::seed)
        };
        seeded("message", messages().iter().map(Message::encode).collect()).run(|input| {
            if let Ok(message) = Message::decode(Bytes::copy_from_slice(input)) {
                assert_eq!(Message::decode(message.encode().into()), Ok(message));
            }
        });
        seeded("entry", entries().iter().map(Entry::encode).collect()).run(|input| {
            drop(Entry::decode(Bytes::copy_from_slice(input)));
        });
        let rows = records().iter().map(Record::encode).chain([decision().encode()]).collect();
        seeded("record", rows).run(|input| {
            drop(Record::decode(Bytes::copy_from_slice(input)));
            drop(Decision::decode(Bytes::copy_from_slice(input)));
        });
    }
}
