//! Verifies the rows of a snapshot as a member does when it starts, in one pass and without keeping the keys.
//!
//! Invariant: a member can start from rows that pass verification, in the form in which they are returned.

use base::{ClusterVersion, Fault};
use bytes::Bytes;

use crate::apply::machine::Machine;
use crate::metadata::lease::leases;
use crate::metadata::member::members;
use crate::model::split::SplitState;
use crate::store::cluster_version::cluster_version;
use crate::store::engine::{Batch, Engine as _, MemEngine};
use crate::store::group_prefix::Space;
use crate::store::keys;
use crate::store::rows;
use crate::store::state::State;

/// The verification of one snapshot.
#[derive(Debug, Default)]
pub struct Verifier {
    last: Option<Bytes>,
    /// Keys so far. They all come before the state.
    keys: u64,
    /// The rows that a member loads when it starts.
    loaded: Batch,
}

impl Verifier {
    /// Takes the next row, and returns the value to use for it.
    ///
    /// # Errors
    /// The row is out of order or malformed.
    pub fn take(&mut self, row_key: &Bytes, row: Bytes) -> Result<Bytes, Fault> {
        Space::FIRST.check(row_key)?;
        if let Some(last) = self.last.replace(row_key.clone()).filter(|last| last >= row_key) {
            return Err(corrupt(format!("row {row_key:?} does not follow {last:?}")));
        }
        let row = if row_key == keys::STATE { self.state(row)?.encode() } else { row };
        match row_key.first() {
            Some(&keys::CURRENT) => {
                rows::read_header(&row)?;
                self.keys += 1;
            }
            Some(&(keys::HISTORY | keys::EVENT | keys::ATTACHMENT)) => {}
            // Copies, because each row shares the memory of those that were read with it.
            _ => self.loaded.rows.push((Bytes::copy_from_slice(row_key), Some(Bytes::copy_from_slice(&row)))),
        }
        Ok(row)
    }

    /// Release 0.2 recorded a wrong number of keys in snapshots of several partitions that it saved during a
    /// transaction. Their keys and buckets are complete, and they have no history; there the number is corrected.
    fn state(&self, row: Bytes) -> Result<State, Fault> {
        let state = State::read(row)?;
        if state.is_retired() || matches!(state.split, SplitState::Receiving(_)) {
            return Err(corrupt("the store lacks its keys because of a split".to_owned()));
        }
        if state.keys != self.keys && state.compacted != state.revision {
            return Err(corrupt(format!("{} keys are recorded and {} are present", state.keys, self.keys)));
        }
        Ok(State { keys: self.keys, split: SplitState::Unused, ..state })
    }

    /// Loads what a member loads, after the last row.
    ///
    /// # Errors
    /// A member would not start from these rows.
    pub fn finish(self) -> Result<(), Fault> {
        let engine = MemEngine::new();
        engine.write(self.loaded)?;
        let view = engine.view();
        if let Err(Fault::Refused(_)) = cluster_version(&*view) {
            return Err(Fault::Refused(format!(
                "the snapshot is from a cluster whose version is above {}, the highest that this release supports: use \
                 the release that the cluster runs",
                ClusterVersion::LATEST
            )));
        }
        Machine::open(&engine)?;
        leases(&*view)?;
        members(&*view).map(drop)
    }
}

fn corrupt(detail: String) -> Fault {
    Fault::corrupt("rows of a snapshot", detail)
}
