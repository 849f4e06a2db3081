//! The steps of an import into a standby, and its status.
//!
//! Invariant: a step continues if its client disconnects, so that partitions are not left ahead of the cursor.

use std::sync::Arc;

use mvcc::{Command, Import, ImportCursor, OutcomeResult, Reject, View};

use super::{Context, NodeClient, OnLearner, Writer, run_to_completion};
use crate::errors::{self, Error};
use crate::state::MemberState;

/// Serves the requests of an importer.
pub struct Importer {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) writer: Arc<Writer>,
}

impl Importer {
    /// A view of group 0, which has the state of the import.
    pub async fn view(&self, serializable: bool) -> Result<Box<dyn View>, Error> {
        if !serializable {
            self.node.read_point(OnLearner::Reject).await?;
        }
        Ok(self.state.stores.cluster())
    }

    /// Executes a step, and returns the cursor after it.
    pub async fn execute(&self, context: Context, step: Import) -> Result<ImportCursor, Error> {
        if !self.state.stores.is_importing() {
            // A new member of a standby may not have received group 0 yet.
            self.node.read_point(OnLearner::Reject).await?;
        }
        // The step must not reach the log of another cluster, whose members may be of a release that cannot decode it.
        if !self.state.stores.is_importing() {
            return Err(Reject::NotImporting.into());
        }
        let (writer, command) = (Arc::clone(&self.writer), Command::Import(Box::new(step)));
        let written = run_to_completion(async move { writer.write(&context, &command).await }).await?;
        let (_, OutcomeResult::Import(cursor)) = written else { return Err(errors::mismatched_response()) };
        // Reads at every consistency level through this member must include the cursor, as they do a write.
        let stores = &self.state.stores;
        stores.freshness.acknowledged(&stores.routing.partitions(), cursor.revision);
        Ok(cursor)
    }
}
