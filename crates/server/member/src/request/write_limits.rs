//! The checks that a write passes before each attempt to propose it: the size of its log entry, the storage quota,
//! and whether any replica can apply it.

use std::sync::Arc;

use base::GroupId;
use mvcc::Command;

use super::write::is_repair;
use crate::errors::{self, Denial, Error};
use crate::metrics::refusals::Reason;
use crate::shared::quota::Reserve;
use crate::state::MemberState;

/// The limits on one proposal.
pub(super) struct WriteLimits {
    pub(super) state: Arc<MemberState>,
    pub(super) reserve: Reserve,
}

impl WriteLimits {
    /// Checks a command whose entry in the log of `group` has `payload_bytes`, and counts a refusal.
    pub(super) fn check(&self, group: GroupId, command: &Command, payload_bytes: usize) -> Result<(), Error> {
        // The size of an import step is bounded when it is received, and does not depend on the limit for clients.
        if !matches!(command, Command::Import(_)) {
            self.check_size(payload_bytes)?;
        }
        if !is_repair(command) {
            self.state.damage.check_writable(&[group])?;
        }
        self.check_quota(&[group], command.space_bytes())
    }

    /// Checks a write that a holder is to propose, and counts a refusal. The quota that applies is the holder's.
    pub(super) fn check_remote(&self, payload_bytes: usize) -> Result<(), Error> {
        self.check_size(payload_bytes)?;
        // As in etcd, a learner accepts no writes.
        if self.state.node_status.is_learner() {
            return Err(self.state.metrics.refusals.counted(Reason::Learner, Denial::Learner.into()));
        }
        Ok(())
    }

    /// Checks the quota alone, as a holder of these groups, for a write that may store this many bytes.
    pub(super) fn check_quota(&self, groups: &[GroupId], bytes: u64) -> Result<(), Error> {
        let is_exempt =
            self.state.quota.is_out_of_space() && !self.state.quota.is_alarmed_in(&self.state.topology.get(), groups);
        let reserve = if is_exempt { Reserve::NotNeeded } else { self.reserve };
        self.state.quota.admit(bytes, reserve).map_err(|reject| self.state.metrics.refusals.rejected(reject))
    }

    fn check_size(&self, payload_bytes: usize) -> Result<(), Error> {
        if payload_bytes > self.state.config.max_request_bytes {
            return Err(self.state.metrics.refusals.counted(Reason::TooLarge, errors::too_large()));
        }
        Ok(())
    }
}
