//! Keys in a snapshot of Sinew or of etcd, read as from a member that holds this state.
//!
//! Invariant: the whole file has been verified before the first response, and only the requested keys stay in memory.

use std::collections::BTreeMap;
use std::path::Path;

use api::{etcdserverpb as pb, mvccpb};
use base::{Fault, GroupId, Revision};
use bytes::Bytes;
use member::convert;
use member::errors::Error;
use mvcc::{Batch, Engine as _, EventBudget, EventQuery, MemEngine, OfflineImport, Span};
use tonic::Status;

use crate::from_etcd::{self, Replay};
use crate::input::{open_if_etcd, read};
use crate::progress::Unobserved;

/// Some keys of a snapshot, with all of their history that it contains.
#[derive(Debug)]
pub struct SavedKeys {
    rows: MemEngine,
    span: Span,
}

impl SavedKeys {
    /// Reads the keys that `key` and `range_end` name, as in a request.
    ///
    /// # Errors
    /// [`Fault::Refused`] if the file is not a snapshot; [`Fault::Corrupt`] if it is truncated or altered;
    /// [`Fault::Io`].
    pub fn open(file: &Path, key: &Bytes, range_end: &Bytes) -> Result<Self, Fault> {
        let (rows, span) = (MemEngine::new(), Span::new(key, range_end));
        if let Some(source) = open_if_etcd(file)? {
            let floor = from_etcd::floor(&source);
            let import =
                OfflineImport::begin(&rows, BTreeMap::new(), |_: &[u8]| GroupId::META, floor, |_| Bytes::new())?;
            let revision = source.metadata().revision;
            Replay { source: &source, path: file, import }
                .events(revision, &Unobserved, |event| span.contains(&event.kv.key))?;
            return Ok(Self { rows, span });
        }
        let mut batch = Batch::default();
        read(file, ("Reading", &Unobserved), |key, row| {
            if mvcc::is_about(&span, &key, &row)? {
                // Copies, because each row shares the memory of those that were read with it.
                batch.rows.push((Bytes::copy_from_slice(&key), Some(Bytes::copy_from_slice(&row))));
            }
            Ok(())
        })?;
        rows.write(batch)?;
        Ok(Self { rows, span })
    }

    /// Serves a range request for these keys. The header has only the revision.
    ///
    /// # Errors
    /// The error that a member would return for the same request.
    pub fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let found = mvcc::range(&*self.rows.view(), &convert::range_request(request));
        let found = found.map_err(Error::from)?;
        let header = pb::ResponseHeader { revision: found.revision.0, ..Default::default() };
        Ok(convert::range_response(Some(header), found.result))
    }

    /// The oldest revision that can be read; 0 if nothing was ever compacted.
    ///
    /// # Errors
    /// The file does not contain a valid state.
    pub fn floor(&self) -> Result<i64, Status> {
        let state = mvcc::state(&*self.rows.view()).map_err(Error::from)?;
        Ok(state.compacted.0.max(0))
    }

    /// The events of these keys from revision `from` on, in order.
    ///
    /// # Errors
    /// The error that a member would return for the same request.
    pub fn events(&self, from: i64) -> Result<Vec<mvccpb::Event>, Status> {
        let query = EventQuery { span: self.span.clone(), from: Revision(from), prev_kv: false };
        let budget = EventBudget { events_max: usize::MAX, bytes_max: usize::MAX };
        let page = mvcc::events(&*self.rows.view(), &query, budget).map_err(Error::from)?;
        Ok(page.changes.into_iter().flat_map(|change| change.events).map(convert::event).collect())
    }
}
