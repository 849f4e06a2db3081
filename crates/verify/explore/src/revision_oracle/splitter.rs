//! A split as the revision oracle sees it: the source is sealed without a revision, and then group 0 switches the map.
//!
//! Invariant: the switch is proposed only after the seal is decided. `crate::split` checks the copy.

use base::NodeId;

use super::importer::is_in;
use super::world::Command;
use crate::groups::{Group, What};

pub(super) const SOURCE: usize = 1;
pub(super) const TARGET: usize = 2;

/// The next step and its group, if `node` believes that it leads that group and has not proposed the step.
pub(super) fn next(groups: &[Group<Command>], node: NodeId) -> Option<(usize, Command)> {
    let is_sealed = is_in(&groups[SOURCE].decided, Command::Seal);
    let (group, command) = if is_sealed { (0, Command::Switch) } else { (SOURCE, Command::Seal) };
    let leader = groups[group].led_on_by(node)?;
    leader.log.iter().all(|entry| entry.what != What::Command(command)).then_some((group, command))
}
