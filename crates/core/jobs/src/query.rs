//! A read that may take several requests, because what it reads next depends on what it has found.

use base::Revision;
use mvcc::{Txn, TxnResult};

/// The host sends [`Query::request`] and passes on its response, until that completes the query.
pub trait Query {
    /// What it finds.
    type Output;

    /// The next read.
    fn request(&self) -> Txn;

    /// Takes the response to the last request. Returns `None` if another request is needed.
    fn on_response(&mut self, revision: Revision, result: TxnResult) -> Option<Self::Output>;

    /// Runs the whole query against a store that responds at once.
    fn run(mut self, mut read: impl FnMut(Txn) -> (Revision, TxnResult)) -> Self::Output
    where
        Self: Sized,
    {
        loop {
            let (revision, result) = read(self.request());
            if let Some(output) = self.on_response(revision, result) {
                return output;
            }
        }
    }
}
