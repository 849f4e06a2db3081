//! What a transaction does with the ID of a queue's task, and how its [step](crate::queue::addition) is recognized.

use mvcc::{Op, Put, Txn};

use crate::keys::LaneKeys;

/// What happens to the task that has an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Action {
    /// It stays, and nothing is added.
    #[default]
    Add,
    /// The new task takes its place, but not before a run has ended.
    Replace,
    /// It is cancelled unless it is committed, and nothing is added.
    Cancel,
}

impl Action {
    const ALL: [Self; 3] = [Self::Add, Self::Replace, Self::Cancel];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Add => "add",
            Self::Replace => "replace",
            Self::Cancel => "cancel",
        }
    }
}

/// Whether a step may change a task that exists. Which keys it writes then depends on the state of that task.
pub(crate) fn may_change_task(step: &Txn) -> bool {
    request_of(step).is_some_and(|(_, action, _)| action != Action::Add)
}

/// The lane, the action and the ID of a step.
pub(crate) fn request_of(step: &Txn) -> Option<(LaneKeys, Action, String)> {
    let [Op::Put(Put { key, ignore_value: true, .. })] = &step.failure[..] else { return None };
    let (lane, name, id) = LaneKeys::read_absent(key)?;
    Some((lane, Action::ALL.into_iter().find(|action| action.name() == name)?, id.to_owned()))
}
