//! Writes the output of a flush, or of the replacement of a group: tables, and blobs for their large values.
//!
//! Invariant: the output is durable, but neither views nor a restart see it until the store registers it.

use base::Fault;
use lsm_tree::SeqNo;

use super::backpressure::Pressure;
use super::blobs::Update;
use super::early_writeback::EarlyWriteback;
use super::internals::{TableFile, row_bytes, write_tables};
use super::store::Store;

/// Tables that are not part of the tree yet.
pub(super) struct NewTables<'a> {
    pub(super) tables: Vec<TableFile>,
    pub(super) blobs: Update<'a>,
}

impl<'a> NewTables<'a> {
    /// Writes rows, which come in key order.
    pub(super) fn write<B: AsRef<[u8]>>(
        store: &'a Store,
        operation: &'static str,
        rows: impl Iterator<Item = Result<(B, SeqNo, Option<B>), Fault>>,
    ) -> Result<Self, Fault> {
        let mut blobs = Update::new(&store.blobs);
        let (mut rows, mut index_rows, mut complete) = (rows.fuse(), None, Ok(()));
        let stored = std::iter::from_fn(|| {
            let Some(row) = rows.next() else {
                return index_rows.get_or_insert_with(|| blobs.index_rows().into_iter()).next();
            };
            let row =
                row.and_then(|(key, seqno, value)| blobs.row((key.as_ref(), seqno, value.as_ref().map(B::as_ref))));
            row.map_err(|fault| complete = Err(fault)).ok()
        });
        let mut writeback = EarlyWriteback::new(&store.path);
        let stored = stored.inspect(|row| {
            let is_urgent = || !store.options.pauses_flushes || store.pressure() > Pressure::None;
            writeback.written_gently(row_bytes(row), is_urgent);
        });
        let written = write_tables(store.tree(), stored);
        complete?;
        let tables = written.map_err(|error| store.fault(operation, &error))?;
        blobs.sync()?;
        Ok(Self { tables, blobs })
    }
}
