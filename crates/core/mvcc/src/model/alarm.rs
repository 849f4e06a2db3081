//! The kinds of alarms, and their codes in rows and commands.
//!
//! `metadata::alarm` stores the active alarms; `model::nospace_admission` decides which commands `NOSPACE` affects.

use base::NodeId;

/// The condition that an alarm reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AlarmKind {
    /// The member's quota is exhausted.
    NoSpace,
    /// The member's data differs from that of the others. Hosts stop serving requests, but still apply the log.
    Corrupt,
}

/// An active alarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Alarm {
    /// The member that it concerns.
    pub member: NodeId,
    /// The condition.
    pub kind: AlarmKind,
}

impl AlarmKind {
    /// Part of the formats of rows and commands.
    pub(crate) const fn code(self) -> u8 {
        match self {
            Self::NoSpace => 1,
            Self::Corrupt => 2,
        }
    }

    pub(crate) const fn from_code(code: u8) -> Option<Self> {
        match code {
            1 => Some(Self::NoSpace),
            2 => Some(Self::Corrupt),
            _ => None,
        }
    }
}
