//! A store whose operations are the names of keys, and whose evaluation is how often they were written.

use std::sync::Arc;

use base::{Fault, Revision};
use bytes::Bytes;
use txn::{Data, Record, Store as _, TxnId, Vote, VoteKind};

pub(crate) type Memory = txn::Memory<Names>;

#[derive(Default)]
pub(crate) struct Names {
    pub(crate) written: Vec<(Bytes, Revision)>,
}

impl Data for Names {
    fn evaluate(&self, operations: &Bytes) -> Result<Bytes, Fault> {
        let count = self.written.iter().filter(|(key, _)| key == operations).count();
        Ok(vec![u8::try_from(count).expect("few")].into())
    }

    fn write(&mut self, operations: &Bytes, _: &Bytes, revision: Revision) -> Result<(), Fault> {
        self.written.push((operations.clone(), revision));
        Ok(())
    }
}

/// Lets an open record vote, as the queue of a state machine does.
pub(crate) fn vote(store: &mut Memory, id: TxnId) -> Arc<Record> {
    let record = Record::clone(&store.records[&id]);
    let revision = record.open_at().expect("an open record");
    let vote = Some(Vote { revision, evaluation: Bytes::new(), kind: VoteKind::Complete });
    store.set_record(Record { vote, ..record });
    Arc::clone(&store.records[&id])
}
