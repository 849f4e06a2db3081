//! Encoding of log entries, messages and state rows.
//!
//! Invariant: decoding rejects every value that [`Txn::new`] and the protocol cannot produce. The formats are described
//! in `docs/formats/txn.md`.

use base::codec::put_slice;
use base::{Code, DecodeError, GroupId, Reader, Revision, codec, put};
use bytes::Bytes;

use crate::entry::{Entry, Isolation, Message, Prepare, Response};
use crate::footprint::{Footprint, Span, Spans};
use crate::record::{Attempt, Decision, Outcome, Position, Progress, Record, Vote, VoteKind};
use crate::transaction::{Age, CommitProtocol, Groups, Txn, TxnId};

/// The first byte of every top-level value.
const VERSION: u8 = 1;
/// The initial capacity for an encoded value. Growing it from nothing would cost more than the encoding.
const USUAL_BYTES: usize = 512;

/// Implements `encode` and `decode` for top-level values.
macro_rules! whole {
    ($($name:ident, $what:literal;)+) => {
        $(impl $name {
            /// Encodes the value.
            #[must_use]
            pub fn encode(&self) -> Vec<u8> {
                let mut out = Vec::with_capacity(USUAL_BYTES);
                self.encode_into(&mut out);
                out
            }

            /// Appends the encoded value.
            pub fn encode_into(&self, out: &mut Vec<u8>) {
                out.push(VERSION);
                self.put(out);
            }

            /// Decodes a value that fills `bytes`.
            ///
            /// # Errors
            /// The input is malformed.
            pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
                Reader::versioned(bytes, VERSION, "version of a transaction's bytes")?.read_last($what)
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

codec!(struct TxnId { node, number });
codec!(struct Age { begin: read_revision, id });
codec!(struct Attempt { round, by });
codec!(struct Position { revision: read_revision, fails_early, branch });
codec!(struct Record { txn, vote, progress });
codec!(struct Decision { txn, promised, accepted, is_late });
codec!(enum Entry {
    2 => Finish(txn, outcome),
    3 => Veto(txn),
    4 => Promise(txn, attempt),
    5 => Accept(txn, attempt, outcome, is_late),
    6 => Forget(ids),
    8 => Resume,
} put(out) {
    Self::Prepare(Prepare { txn, footprint, operations, isolation }) => match isolation {
        Isolation::Locking => put!(out, 1u8, txn, footprint, operations),
        Isolation::Ordered { fails_early } => put!(out, 7u8, fails_early, txn, footprint, operations),
    },
} read(reader) {
    1 => read_prepare(Isolation::Locking, reader)?,
    7 => read_prepare(Isolation::Ordered { fails_early: reader.read("Prepare.fails_early")? }, reader)?,
});
codec!(enum Message {
    1 => Propose(group, entry),
    2 => Inquire(group, txn),
    3 => Response(group, id, response),
    4 => Remind(group, txn, revision: read_revision),
});
codec!(enum Response {
    1 => Prepared(vote),
    2 => Refused { is_late },
    3 => Promised { attempt, accepted, is_late },
    4 => Accepted(attempt),
    5 => Outbid { attempt, promised },
    6 => Closed(outcome),
});
codec!(enum Outcome {
    1 => Committed { revision: read_revision, branch },
    2 => Aborted,
});
codec!(enum Progress {
    2 => Closed(outcome),
} put(out) {
    Self::Open { footprint, operations, position: None } => put!(out, 1u8, footprint, operations),
    Self::Open { footprint, operations, position: Some(position) } => put!(out, 3u8, position, footprint, operations),
} read(reader) {
    1 => read_open(None, reader)?,
    3 => read_open(Some(reader.read("Open.position")?), reader)?,
});
codec!(enum Span {
    1 => Key(key),
    2 => Range(from_key, end),
});
codec!(enum CommitProtocol {
    1 => Parallel,
    2 => TwoPhase,
    3 => ThreePhase,
});

/// The kinds of an ordered vote. Their tags are negative, which the revision that begins a locking vote never is.
const VOTE_TAGS: [(Revision, VoteKind); 3] =
    [(Revision(-1), VoteKind::Complete), (Revision(-2), VoteKind::Incomplete), (Revision(-3), VoteKind::Abort)];

impl Code for Vote {
    fn put(&self, out: &mut Vec<u8>) {
        if let Some((tag, _)) = VOTE_TAGS.iter().find(|(_, kind)| *kind == self.kind) {
            tag.put(out);
        }
        put!(out, self.revision, self.evaluation);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let what = "Vote.revision";
        let first: Revision = reader.read(what)?;
        let (kind, revision) = match VOTE_TAGS.iter().find(|(tag, _)| *tag == first) {
            Some((_, kind)) => (*kind, read_revision(reader, what)?),
            None if first.0 >= 0 => (VoteKind::Locking, first),
            None => return Err(reader.error(what)),
        };
        Ok(Self { revision, evaluation: reader.read("Vote.evaluation")?, kind })
    }
}

fn read_prepare(isolation: Isolation, reader: &mut Reader) -> Result<Entry, DecodeError> {
    let (txn, footprint, operations) = reader.read("Prepare")?;
    Ok(Entry::Prepare(Prepare { txn, footprint, operations, isolation }))
}

fn read_open(position: Option<Position>, reader: &mut Reader) -> Result<Progress, DecodeError> {
    let (footprint, operations) = reader.read("Open")?;
    Ok(Progress::Open { footprint, operations, position })
}

impl Code for Footprint {
    fn put(&self, out: &mut Vec<u8>) {
        put_slice(out, &self.shared);
        put_slice(out, &self.exclusive);
    }

    fn read(reader: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        Ok(Self::new(Spans::read(reader, "Footprint.shared")?, Spans::read(reader, "Footprint.exclusive")?))
    }
}

impl Code for Txn {
    fn put(&self, out: &mut Vec<u8>) {
        put!(out, self.id, self.begin, self.age);
        put_slice(out, self.participants());
        put_slice(out, self.acceptors());
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        let (id, begin, age) = (reader.read(what)?, read_revision(reader, "Txn.begin")?, reader.read(what)?);
        read_groups(reader, id, begin, age)
    }
}

/// Reads the participants and acceptors, which complete a transaction.
pub(crate) fn read_groups(reader: &mut Reader, id: TxnId, begin: Revision, age: Age) -> Result<Txn, DecodeError> {
    let what = "groups of a transaction";
    let mut groups = || (0..reader.varint(what)?).map(|_| GroupId::read(reader, what)).collect::<Result<Groups, _>>();
    Txn::from_parts(id, begin, age, groups()?, groups()?).ok_or_else(|| reader.error(what))
}

/// Accepts only revisions that the revision oracle can have issued.
fn read_revision(reader: &mut Reader, what: &'static str) -> Result<Revision, DecodeError> {
    reader.read_if(what, |revision: &Revision| revision.0 >= 0)
}

#[cfg(test)]
mod tests {
    use base::NodeId;
    use fuzz::Fuzz;

    use super::*;

    fn txn(protocol: CommitProtocol) -> Txn {
        let id = TxnId { node: NodeId(1), number: 7 };
        let partitions = [GroupId(1), GroupId(2), GroupId(3)];
        Txn::new(id, Revision(5), [GroupId(2), GroupId(1)], protocol, &partitions).unwrap()
    }

    fn prepare() -> Prepare {
        let shared = vec![Span::Range("a".into(), Some("c".into())), Span::Range("x".into(), None)];
        let footprint = Footprint::new(shared, [Span::Key("b".into())]);
        Prepare {
            txn: txn(CommitProtocol::TwoPhase),
            footprint,
            operations: "do".into(),
            isolation: Isolation::Locking,
        }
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
            Entry::Prepare(Prepare { isolation: Isolation::Ordered { fails_early: true }, ..prepare() }),
        ]
    }

    fn messages() -> Vec<Message> {
        let vote = Vote { revision: Revision(8), evaluation: "found".into(), kind: VoteKind::Locking };
        let promised = Response::Promised { attempt: ATTEMPT, accepted: Some((ATTEMPT, committed())), is_late: false };
        let responses = [
            Response::Prepared(vote),
            Response::Refused { is_late: true },
            promised,
            Response::Accepted(ATTEMPT),
            Response::Outbid { attempt: ATTEMPT, promised: ATTEMPT },
            Response::Closed(None),
        ];
        let responses = responses.into_iter().map(|response| Message::Response(GroupId(2), TxnId::default(), response));
        let entries = entries().into_iter().map(|entry| Message::Propose(GroupId(2), entry));
        responses
            .chain(entries)
            .chain([Message::Inquire(GroupId(1), txn(CommitProtocol::Parallel)), reminder()])
            .collect()
    }

    fn reminder() -> Message {
        Message::Remind(GroupId(2), txn(CommitProtocol::Parallel), Revision(8))
    }

    fn queued() -> Record {
        let vote = Some(Vote { revision: Revision(8), evaluation: "e".into(), kind: VoteKind::Incomplete });
        let position = Some(Position { revision: Revision(8), fails_early: true, branch: Some("b".into()) });
        let progress = Progress::Open { footprint: Footprint::default(), operations: "o".into(), position };
        Record { txn: txn(CommitProtocol::Parallel), vote, progress }
    }

    fn records() -> Vec<Record> {
        let vote = Some(Vote { revision: Revision(8), evaluation: Bytes::new(), kind: VoteKind::Locking });
        let Prepare { txn, footprint, operations, .. } = prepare();
        vec![
            Record {
                txn: txn.clone(),
                vote: vote.clone(),
                progress: Progress::Open { footprint, operations, position: None },
            },
            queued(),
            Record { txn: txn.clone(), vote, progress: Progress::Closed(committed()) },
            Record { txn, vote: None, progress: Progress::Closed(Outcome::Aborted) },
        ]
    }

    fn decision() -> Decision {
        let accepted = Some((ATTEMPT, committed()));
        Decision { txn: txn(CommitProtocol::ThreePhase), promised: ATTEMPT, accepted, is_late: true }
    }

    #[test]
    fn entries_messages_and_records_round_trip() {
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
    fn entries_have_golden_bytes() {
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
    fn ordered_transactions_have_golden_bytes() {
        let txn: &[u8] = &[1, 7, 10, 10, 1, 7, 2, 1, 2, 0];
        assert_eq!(entries()[6].encode(), [&[1, 7, 1], &entries()[0].encode()[2..]].concat());
        assert_eq!(reminder().encode(), [&[1, 4, 2], txn, &[16]].concat());
        assert_eq!(Entry::Resume.encode(), [1, 8]);
        let vote = [1, 3, 16, 1, b'e'];
        assert_eq!(queued().encode(), [&[1], txn, &vote, &[3, 16, 1, 1, 1, b'b', 0, 0, 1, b'o']].concat());
    }

    #[test]
    fn invalid_group_lists_are_refused() {
        let veto = |groups: &[u8]| Entry::decode([&[1, 3, 1, 7, 10, 10, 1, 7], groups].concat().into());
        assert!(veto(&[2, 1, 2, 1, 1]).is_ok());
        for groups in [&[2, 2, 1, 0][..], &[2, 1, 1, 0], &[0, 0], &[1, 1, 2, 1, 2], &[1, 1, 3, 1, 2, 2]] {
            assert!(veto(groups).is_err(), "{groups:?}");
        }
    }

    /// Whatever decodes can be encoded again.
    #[test]
    fn damaged_bytes_are_refused_or_round_trip() {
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
