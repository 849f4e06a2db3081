//! The hash of a revision that was written at the first cluster version. Later ones have that of `read::hash`.
//!
//! Invariant: raising the cluster version changes the hash of no earlier revision, so members can be compared
//! whether or not they have applied the raise.

use std::ops::ControlFlow;

use base::{Fault, Revision};

use super::rules;
use crate::model::reject::ReadError;
use crate::model::span::Span;
use crate::read::hash::{StateHash, append, hash_versions};
use crate::read::scan;
use crate::store::cluster_version::VersionHistory;
use crate::store::engine::View;
use crate::store::rows;
use crate::store::state::{resolve, state};

/// Hashes the store at `revision`, by the rules of the cluster version that it had then; 0 or less means the latest.
pub fn hash(view: &dyn View, revision: Revision) -> Result<StateHash, ReadError> {
    view.pin();
    let state = state(view)?;
    let at = resolve(view, &state, revision)?;
    let revision = at.map_or(state.revision, Revision);
    let hash = match rules::hashes_only_pairs(VersionHistory::load(view)?.at(revision)) {
        true => hash_pairs(view, at)?,
        false => hash_versions(view, state.compacted, revision)?,
    };
    Ok(StateHash { hash, revision, current: state.revision, compacted: state.compacted })
}

fn hash_pairs(view: &dyn View, at: Option<i64>) -> Result<u32, Fault> {
    let mut hash = 0;
    scan::visit(view, &Span::all(), at, &mut |key, row| {
        rows::read_header(&row)?;
        hash = append(hash, &key, &row);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(hash)
}
