//! A member's background tasks. They run on the first client thread, see [`crate::start`].

pub(crate) mod auto_compaction;
pub(crate) mod certificates;
pub(crate) mod learners;
pub(crate) mod member_comparison;
pub(crate) mod quota_advice;
pub(crate) mod quota_alarm;
pub(crate) mod read_barrier;
pub(crate) mod readiness;
pub(crate) mod step_back;
