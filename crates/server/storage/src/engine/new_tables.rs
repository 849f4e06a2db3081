//! Writes the output of a flush, or of the replacement of a group: tables, and blobs for their large values.
//!
//! Invariant: the output is durable, but neither views nor a restart see it until the store registers it.

use base::Fault;
use lsm_tree::SeqNo;

use super::backpressure::Pressure;
use super::blobs::Update;
use super::internals::{Format, Row, TableFile, TableWriter};
use super::store::Store;

/// Tables that are not part of the tree yet.
pub(super) struct NewTables<'a> {
    pub(super) tables: Vec<TableFile>,
    pub(super) blobs: Update<'a>,
}

impl<'a> NewTables<'a> {
    /// Writes rows, which come in key order, to tables of about `table_bytes` before compression.
    pub(super) fn write<B: AsRef<[u8]>>(
        store: &'a Store,
        operation: &'static str,
        format: Format,
        table_bytes: u64,
        rows: impl Iterator<Item = Result<(B, SeqNo, Option<B>), Fault>>,
    ) -> Result<Self, Fault> {
        let fault = |error| store.fault(operation, &error);
        let mut blobs = Update::new(&store.blobs);
        let mut writer = TableWriter::new(store.tree(), format);
        for row in rows {
            let (key, seqno, value) = row?;
            let row = blobs.row((key.as_ref(), seqno, value.as_ref().map(B::as_ref)))?;
            write_gently(store, &mut writer, row, table_bytes).map_err(fault)?;
        }
        for row in blobs.index_rows() {
            write_gently(store, &mut writer, row, table_bytes).map_err(fault)?;
        }
        let tables = writer.finish().map_err(fault)?;
        blobs.sync()?;
        Ok(Self { tables, blobs })
    }
}

/// Writes a row, with pauses for the log unless the store's writers would have to wait.
pub(super) fn write_gently(
    store: &Store,
    writer: &mut TableWriter,
    row: Row,
    table_bytes: u64,
) -> lsm_tree::Result<()> {
    let bytes = writer.write(row, table_bytes)?;
    writer.writeback.written_gently(bytes, || !store.options.pauses_flushes || store.pressure() > Pressure::None);
    Ok(())
}
